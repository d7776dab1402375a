//! Queries and creates topics on a remote cluster through its admin API.

use crate::{RemoteAdminResponse, RemoteClusterClient};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// Percent-encodes a name as one URL path segment. Note that Pulsar decodes subscription names
/// twice.
#[must_use]
pub fn encode(segment: &str) -> String {
    utf8_percent_encode(segment, RESERVED).to_string()
}

/// Returns the admin API path of a topic, given its full name.
#[must_use]
pub fn topic_path(topic: &str) -> String {
    let segments: Vec<_> = topic
        .replacen("://", "/", 1)
        .splitn(4, '/')
        .map(encode)
        .collect();
    format!("/admin/v2/{}", segments.join("/"))
}

impl RemoteClusterClient {
    /// Returns the number of partitions of a topic, given its full name: 0 if the topic is not
    /// partitioned, or `None` if it does not exist.
    ///
    /// # Errors
    /// Fails like [`call`](Self::call), and for any unexpected response.
    pub async fn partitions(&self, topic: &str) -> Result<Option<u32>, String> {
        let path = format!("{}/partitions", topic_path(topic));
        let answer = self.call(Method::GET, &path, None).await?;
        let count = answer.json().get("partitions").and_then(Value::as_u64);
        match (
            answer.status,
            count.and_then(|count| u32::try_from(count).ok()),
        ) {
            (StatusCode::NOT_FOUND, _) => Ok(None),
            (StatusCode::OK, Some(count)) => Ok(Some(count)),
            _ => Err(self.refused("tell the topic's partitions", &answer)),
        }
    }

    /// Returns an id for the remote cluster's copy of `tenant/namespace` that changes when that
    /// cluster is rebuilt or restored. Returns `None` for Pulsar and earlier Vela versions, which
    /// respond with the list of clusters instead.
    ///
    /// # Errors
    /// Fails like [`call`](Self::call). An error response yields `None`, because the replicators
    /// get the same error and report it.
    pub async fn incarnation(&self, namespace: &str) -> Result<Option<u64>, String> {
        let namespace = Vec::from_iter(namespace.split('/').map(encode)).join("/");
        let path = format!("/admin/v2/namespaces/{namespace}/replication?incarnation=true");
        let answer = self.call(Method::GET, &path, None).await?;
        Ok(answer
            .json()
            .as_u64()
            .filter(|_| answer.status == StatusCode::OK))
    }

    /// Ensures that the remote cluster has the topic with at least `partitions` partitions, or as a
    /// non-partitioned topic if that is 0. A producer must not auto-create the topic, because the
    /// cluster's defaults would then decide whether it is partitioned.
    ///
    /// # Errors
    /// Fails if the remote topic is partitioned and the local topic is not, or vice versa, or if
    /// the topic cannot be created or extended as needed.
    pub async fn ensure_topic(
        &self,
        topic: &str,
        partitions: u32,
        may_create: bool,
    ) -> Result<(), String> {
        let is_enough = |found: Option<u32>| {
            found.is_some_and(|it| it >= partitions && (it == 0) == (partitions == 0))
        };
        let found = self.partitions(topic).await?;
        let (method, rest, body) = match found {
            _ if is_enough(found) => return Ok(()),
            Some(count) if count == 0 || partitions == 0 => {
                return Err(self.differs(found, partitions));
            }
            _ if !may_create => {
                let differs = self.differs(found, partitions);
                return Err(format!(
                    "{differs}; createTopicToRemoteClusterForReplication is false"
                ));
            }
            None if partitions == 0 => (Method::PUT, "", json!({})),
            None => (
                Method::PUT,
                "/partitions?createLocalTopicOnly=true",
                json!(partitions),
            ),
            Some(_) => (
                Method::POST,
                "/partitions?updateLocalTopicOnly=true&force=false",
                json!(partitions),
            ),
        };
        let answer = self
            .call(method, &(topic_path(topic) + rest), Some(&body))
            .await?;
        if answer.status.is_success() && partitions == 0 {
            return Ok(());
        }
        // Read the count back: another replicator may have created the topic first, and Pulsar can
        // confirm a partition count that it has not stored.
        match self.partitions(topic).await? {
            found if is_enough(found) => Ok(()),
            found if answer.status.is_success() => Err(self.differs(found, partitions)),
            _ => Err(self.refused("create the topic", &answer)),
        }
    }

    fn refused(&self, what: &str, answer: &RemoteAdminResponse) -> String {
        format!("cluster {} did not {what}: {}", self.name, answer.refusal())
    }

    fn differs(&self, there: Option<u32>, here: u32) -> String {
        let kind = |count| match count {
            0 => "is not partitioned".to_owned(),
            1 => "has 1 partition".to_owned(),
            _ => format!("has {count} partitions"),
        };
        match there {
            Some(there) => format!(
                "the topic {} on cluster {}, but {} here",
                kind(there),
                self.name,
                kind(here)
            ),
            None => format!("the topic does not exist on cluster {}", self.name),
        }
    }
}
