//! The markers that clusters exchange, in the format of Pulsar's `PulsarMarkers.proto`.

use bytes::BytesMut;
use prost::Message;
use vela_codec::entry::{self, Entry};
use vela_log::Position;
use vela_proto::{self as proto, MarkerType};

use super::ranges::{ReplicatedAcks, ReplicatedSubUpdateExtension};

/// Maximum size of a marker's payload in bytes. A larger marker is ignored.
const PAYLOAD_MAX: usize = 16 << 10;
/// The message property that carries [`ReplicatedSubUpdate::asked_ms`] in an update marker. Pulsar ignores it.
const ASKED: &str = "vela.snapshot";
const REQUEST: i32 = MarkerType::ReplicatedSubscriptionSnapshotRequest as i32;
const RESPONSE: i32 = MarkerType::ReplicatedSubscriptionSnapshotResponse as i32;
const UPDATE: i32 = MarkerType::ReplicatedSubscriptionUpdate as i32;

/// Names of clusters, each with a position in its own log.
pub(super) type PositionsByCluster = Vec<(String, Position)>;

pub(super) fn position_of(positions: &PositionsByCluster, cluster: &str) -> Option<Position> {
    positions.iter().find(|it| it.0 == cluster).map(|it| it.1)
}

#[derive(Eq, PartialEq, Debug)]
pub(super) enum ReplicatedSubMarker {
    /// Asks all other clusters for their positions.
    Request {
        id: String,
    },
    /// The response to a snapshot request from the cluster `to`.
    Response {
        id: String,
        to: String,
        position: Position,
    },
    Update(ReplicatedSubUpdate),
}

/// Announces that a subscription has acknowledged past a snapshot. Without positions, it only
/// announces that the subscription exists.
#[derive(Eq, PartialEq, Debug)]
pub(super) struct ReplicatedSubUpdate {
    pub(super) subscription: String,
    pub(super) positions: PositionsByCluster,
    /// The time of the latest snapshot request that the positions respond to, by the sender's
    /// clock. Only Vela sets this.
    pub(super) asked_ms: Option<u64>,
    /// Set if the sender also sends acknowledgments that name entries by their position in the
    /// cluster where they were published.
    pub(super) acks: Option<ReplicatedAcks>,
    /// The subscription's [generation](super::generations), which tells it from a deleted
    /// subscription of the same name. Pulsar and Vela 0.3.0 send none.
    pub(super) generation: Option<u64>,
    /// The marker's publish time, by the sender's clock.
    pub(super) published_ms: u64,
}

fn from_wire(at: proto::ClusterMessageId) -> (String, Position) {
    let (ledger, entry) = (at.message_id.ledger_id, at.message_id.entry_id);
    (
        at.cluster,
        Position::new(ledger.cast_signed(), entry.cast_signed()),
    )
}

fn to_wire((cluster, at): (String, Position)) -> proto::ClusterMessageId {
    let message_id = proto::MarkersMessageIdData {
        ledger_id: at.ledger.cast_unsigned(),
        entry_id: at.entry.cast_unsigned(),
    };
    proto::ClusterMessageId {
        cluster,
        message_id,
    }
}

impl ReplicatedSubMarker {
    /// Parses a marker entry. Returns `None` for a message, and for a marker that is malformed or
    /// of another type.
    pub(super) fn parse(data: &[u8]) -> Option<ReplicatedSubMarker> {
        let entry = Entry::parse(data).ok()?;
        let payload = Some(entry.payload).filter(|it| (1..=PAYLOAD_MAX).contains(&it.len()))?;
        Some(match entry.metadata_view()?.marker_type? {
            REQUEST => {
                let request =
                    proto::ReplicatedSubscriptionsSnapshotRequest::decode(payload).ok()?;
                let id = Some(request.snapshot_id).filter(|id| !id.is_empty())?;
                ReplicatedSubMarker::Request { id }
            }
            RESPONSE => {
                let response =
                    proto::ReplicatedSubscriptionsSnapshotResponse::decode(payload).ok()?;
                ReplicatedSubMarker::Response {
                    id: response.snapshot_id,
                    to: entry
                        .decode_metadata()
                        .ok()?
                        .replicate_to
                        .pop()
                        .unwrap_or_default(),
                    position: from_wire(response.cluster?).1,
                }
            }
            UPDATE => {
                let update = proto::ReplicatedSubscriptionsUpdate::decode(payload).ok()?;
                let asked = entry.property_values(ASKED).next();
                let extension = ReplicatedSubUpdateExtension::decode(payload).ok()?;
                ReplicatedSubMarker::Update(ReplicatedSubUpdate {
                    subscription: update.subscription_name,
                    acks: extension.acks.filter(ReplicatedAcks::is_valid),
                    generation: extension.generation,
                    published_ms: entry.metadata_view()?.publish_time,
                    positions: update.clusters.into_iter().map(from_wire).collect(),
                    asked_ms: asked.and_then(|it| std::str::from_utf8(it).ok()?.parse().ok()),
                })
            }
            _ => return None,
        })
    }

    /// Encodes the marker as an entry published by the cluster `own`.
    pub(super) fn into_entry(self, own: &str, wall_ms: u64) -> BytesMut {
        let mut metadata = proto::MessageMetadata {
            producer_name: "pulsar.marker".into(),
            publish_time: wall_ms,
            ..Default::default()
        };
        let (kind, payload) = match self {
            ReplicatedSubMarker::Request { id } => {
                let request = proto::ReplicatedSubscriptionsSnapshotRequest {
                    snapshot_id: id,
                    source_cluster: Some(own.to_owned()),
                };
                (REQUEST, request.encode_to_vec())
            }
            ReplicatedSubMarker::Response { id, to, position } => {
                metadata.replicate_to.push(to);
                let response = proto::ReplicatedSubscriptionsSnapshotResponse {
                    snapshot_id: id,
                    cluster: Some(to_wire((own.to_owned(), position))),
                };
                (RESPONSE, response.encode_to_vec())
            }
            ReplicatedSubMarker::Update(update) => {
                metadata
                    .properties
                    .extend(update.asked_ms.map(|ms| proto::KeyValue {
                        key: ASKED.into(),
                        value: ms.to_string(),
                    }));
                let extension = ReplicatedSubUpdateExtension {
                    acks: update.acks,
                    generation: update.generation,
                };
                let update = proto::ReplicatedSubscriptionsUpdate {
                    subscription_name: update.subscription,
                    clusters: update.positions.into_iter().map(to_wire).collect(),
                };
                (
                    UPDATE,
                    [update.encode_to_vec(), extension.encode_to_vec()].concat(),
                )
            }
        };
        metadata.marker_type = Some(kind);
        let mut out = BytesMut::new();
        entry::write(&metadata, &payload, &mut out);
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_has_the_payload_that_pulsar_sends() {
        let response = || ReplicatedSubMarker::Response {
            id: "c1bd438e-a94b-4968-a041-b25768512aeb".into(),
            to: "a".into(),
            position: Position::new(105, 2),
        };
        let entry = response().into_entry("b", 1);
        assert!(entry.ends_with(b"\x0a\x24c1bd438e-a94b-4968-a041-b25768512aeb\x12\x09\x0a\x01b\x12\x04\x08\x69\x10\x02"));
        assert_eq!(ReplicatedSubMarker::parse(&entry), Some(response()));
    }
}
