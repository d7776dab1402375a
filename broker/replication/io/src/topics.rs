//! Topics on another cluster.

use crate::{Answer, RemoteCluster};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// A name as one segment of a path. Pulsar decodes the name of a subscription twice.
#[must_use]
pub fn encode(segment: &str) -> String {
    utf8_percent_encode(segment, RESERVED).to_string()
}

/// The path of a topic in the admin API, from its full name.
#[must_use]
pub fn topic_path(topic: &str) -> String {
    let segments: Vec<_> = topic
        .replacen("://", "/", 1)
        .splitn(4, '/')
        .map(encode)
        .collect();
    format!("/admin/v2/{}", segments.join("/"))
}

impl RemoteCluster {
    /// The number of partitions of the topic with this full name: 0 if it is not partitioned, `None` if it is missing.
    ///
    /// # Errors
    /// Those of [`call`](Self::call), and any other answer.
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

    /// The incarnation of `tenant/namespace`. Pulsar and earlier Velas answer with the list of clusters instead.
    ///
    /// # Errors
    /// Those of [`call`](Self::call). A refusal counts as no incarnation: replicators meet it too, and report it.
    pub async fn incarnation(&self, namespace: &str) -> Result<Option<u64>, String> {
        let namespace = Vec::from_iter(namespace.split('/').map(encode)).join("/");
        let path = format!("/admin/v2/namespaces/{namespace}/replication?incarnation=true");
        let answer = self.call(Method::GET, &path, None).await?;
        Ok(answer
            .json()
            .as_u64()
            .filter(|_| answer.status == StatusCode::OK))
    }

    /// Makes sure that the cluster has a counterpart for each of the topic's `partitions`, or for the topic itself if
    /// that is 0. A producer must not create it, because the cluster's defaults would then decide its kind.
    ///
    /// # Errors
    /// If the topic is of the other kind there, or has to be created or to grow and cannot.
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
        // Another replicator may have been first, and Pulsar can confirm a number that it has not stored.
        match self.partitions(topic).await? {
            found if is_enough(found) => Ok(()),
            found if answer.status.is_success() => Err(self.differs(found, partitions)),
            _ => Err(self.refused("create the topic", &answer)),
        }
    }

    fn refused(&self, what: &str, answer: &Answer) -> String {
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
