//! Chooses a restore point, and takes the bucket over from the broker that has made it.

use std::collections::BTreeSet;

use vela_base::format::Format;

use crate::claim::{await_silence, create, damaged_generation};
use crate::format::{Catalog, Point, Writer};
use crate::object::ObjectId;
use crate::records::Records;
use crate::{Bucket, Client, Error, LEDGER_MARGIN, PointId};

/// Milliseconds between the points of a writer whose object is lost: the default of the setting.
const USUAL_INTERVAL_MS: u64 = 10_000;

/// A restore point, and what a broker needs to continue from it.
#[derive(Clone, Debug)]
pub struct Restore {
    /// Its name.
    pub id: PointId,
    /// The point.
    pub point: Point,
    /// Its files.
    pub catalog: Catalog,
    /// No ledger id from this one on was given out.
    pub first_ledger: u64,
    /// The format of the whole backup, which is later than that of a point from before `vela upgrade`.
    pub backup_format: Format,
}

/// The newest point, or the last one whose time is not after `at`.
///
/// # Errors
/// `Refused` if there is none; those of the requests.
pub async fn choose(client: &Client<impl Bucket>, at: Option<u64>) -> Result<Restore, Error> {
    // Damage to it is no reason to give up the points.
    let writer = match client.last_writer().await {
        Err(Error::Absent(_) | Error::Damaged(_)) => None,
        writer => writer?,
    };
    let points = client.points().await?;
    if points.is_empty() {
        return Err(Error::Refused("there is no backup at this prefix".into()));
    }
    let id = PointId::choose(&points, at)?;
    let (point, catalog) = client.catalog(id).await?;
    let (_, writer) = writer.unwrap_or_default();
    let mut ledger_end = writer.ledger_end.max(point.ledger_end);
    let mut backup_format = writer.format().max(point.format());
    // Damage to the newest points is a reason to restore an older one.
    for later in points.iter().rev().take_while(|it| **it > id) {
        match client.point(*later).await {
            Ok(later) => {
                ledger_end = ledger_end.max(later.ledger_end);
                backup_format = backup_format.max(later.format());
            }
            Err(Error::Damaged(_) | Error::Absent(_)) => continue,
            Err(error) => return Err(error),
        }
        break;
    }
    Ok(Restore {
        id,
        point,
        catalog,
        first_ledger: ledger_end + LEDGER_MARGIN,
        backup_format,
    })
}

impl Restore {
    /// The objects that the point needs and the bucket does not list.
    ///
    /// # Errors
    /// Those of the requests.
    pub async fn missing(&self, client: &Client<impl Bucket>) -> Result<BTreeSet<ObjectId>, Error> {
        let runs = self.catalog.runs().chain([self.point.metadata]);
        client.missing(runs).await
    }

    /// [`choose`], and an error if the point is not whole.
    ///
    /// # Errors
    /// As `choose`; `Absent` if an object is missing.
    pub async fn whole(client: &Client<impl Bucket>, at: Option<u64>) -> Result<Self, Error> {
        let restore = choose(client, at).await?;
        match restore.missing(client).await?.first() {
            Some(object) => Err(Error::Absent(object.to_string())),
            None => Ok(restore),
        }
    }
}

/// The read-only checks of [`take_over`]. Returns the chosen point, and the last writer with its generation.
///
/// # Errors
/// As `take_over`.
pub async fn check_take_over(
    client: &Client<impl Bucket>,
    at: Option<u64>,
    force: bool,
) -> Result<(Restore, Option<(u64, Writer)>), Error> {
    let planned = Restore::whole(client, at).await?;
    let last = match client.last_writer().await {
        Err(Error::Damaged(_)) if force => {
            Some((damaged_generation(client).await?, Writer::default()))
        }
        Err(Error::Absent(_)) => {
            let lost = Writer {
                interval_ms: USUAL_INTERVAL_MS,
                description: "unknown".into(),
                ..Writer::default()
            };
            Some((damaged_generation(client).await?, lost))
        }
        Err(error @ Error::Damaged(_)) => {
            return Err(Error::Refused(format!(
                "{error}, so the last broker may still be running. Stop it, and add --force"
            )));
        }
        last => last?,
    };
    if let Some((generation, last)) = last.as_ref().filter(|_| !force) {
        await_silence(client, *generation, last).await?;
    }
    Ok((planned, last))
}

/// Makes `writer` the bucket's writer, and the chosen point the newest. Without `force` the last writer must have stopped.
///
/// # Errors
/// As [`Restore::whole`]; `Refused` if another process is writing. The call may be repeated with another token.
pub async fn take_over(
    client: &Client<impl Bucket>,
    writer: &Writer,
    at: Option<u64>,
    force: bool,
) -> Result<Restore, Error> {
    // A restore that cannot succeed must not fence a broker.
    let (planned, last) = check_take_over(client, at, force).await?;
    let (generation, last) = last.unwrap_or_default();
    let writer = Writer {
        // If this process is cut short, the next must know what the last writer has said.
        ledger_end: last.ledger_end.max(planned.first_ledger - LEDGER_MARGIN),
        interval_ms: 0,
        ..writer.clone()
    };
    let format = planned.backup_format.max(last.format());
    let created = create(client, generation + 1, &writer, format).await?;
    if created.is_none() {
        let text = "another process has just begun to write to this prefix. Stop it first";
        return Err(Error::Refused(text.into()));
    }
    // The last writer may have made or deleted points meanwhile.
    let restore = Restore::whole(client, at).await?;
    let point = Point {
        next_serial: 0,
        is_partial: false,
        is_last: true,
        // The restored broker may start, and give out ids, while the bucket is away.
        ledger_end: restore.first_ledger,
        ..restore.point
    };
    let id = PointId {
        generation: generation + 1,
        number: 0,
        wall_ms: client.0.wall_ms(),
    };
    client.put_sealed(&id.to_string(), &point, false).await?;
    Ok(restore)
}
