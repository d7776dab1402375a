//! Granting and revoking permissions of namespaces, subscriptions and topics.

use crate::audit::AdminCaller;
use crate::intents::{AdminOperationScope, MultiStepAdminOperation, ScopedMetadataLock};
use crate::policies::topic_policies;
use crate::store::{MetadataStoreClient, document};
use crate::{ControlPlane, Result, error};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use vela_engine::authorization::permissions::{AUTH_POLICIES, DESTINATION_AUTH};
use vela_engine::metadata::topic_policies_key;
use vela_engine::name::TopicName;
use vela_metadata::JsonDocument;

/// Removes and returns the JSON object in `field` of `parent`, or an empty object if there is none.
pub fn take(parent: &mut JsonDocument, field: &str) -> JsonDocument {
    match parent.remove(field) {
        Some(Value::Object(object)) => object,
        _ => JsonDocument::new(),
    }
}

/// Modifies the JSON object in `field` of `parent`, and removes the field if the object ends up
/// empty.
pub fn edit(parent: &mut JsonDocument, field: &str, change: impl FnOnce(&mut JsonDocument)) {
    let mut object = take(parent, field);
    change(&mut object);
    if !object.is_empty() {
        parent.insert(field.to_owned(), Value::Object(object));
    }
}

/// Replaces a role's actions, or removes the role if `actions` is `None`.
pub fn assign(by_role: &mut JsonDocument, role: &str, actions: Option<Value>) {
    match actions {
        Some(actions) => by_role.insert(role.to_owned(), actions),
        None => by_role.remove(role),
    };
}

/// Removes the permissions of the namespace's own topics from the policies of a new namespace, and
/// returns them by topic.
pub(crate) fn take_of_topics(
    namespace: &str,
    policies: &mut JsonDocument,
) -> Vec<(TopicName, JsonDocument)> {
    let mut by_name = JsonDocument::new();
    edit(policies, AUTH_POLICIES, |auth| {
        by_name = take(auth, DESTINATION_AUTH)
    });
    let own = |(name, by_role): (String, Value)| match (TopicName::parse(&name), by_role) {
        (Ok(name), Value::Object(by_role)) if name.namespace() == namespace => {
            Some((name, by_role))
        }
        _ => None,
    };
    by_name.into_iter().filter_map(own).collect()
}

/// Modifies one permission table (`part`) of `tenant/namespace`.
pub async fn change_permissions(
    control: &ControlPlane,
    actor: &AdminCaller,
    name: &str,
    part: &str,
    change: impl Fn(&mut JsonDocument),
) -> Result<()> {
    let _changing = control.lock().await?;
    let mut policies = control.store.policies_of(name).await?;
    let before = take(&mut take(&mut policies, AUTH_POLICIES), part);
    let mut after = before.clone();
    change(&mut after);
    let apply = |policies: &mut JsonDocument| {
        edit(policies, AUTH_POLICIES, |auth| {
            edit(auth, part, |table| table.clone_from(&after))
        });
    };
    control.store.change_policies(name, apply).await?;
    actor.log_changes(part, name, &before, &after);
    Ok(())
}

/// Modifies a topic's permissions (actions by role). If the change `revokes`, it also applies to
/// the permissions on the topic's individual partitions. The caller must hold the metadata lock.
pub(crate) async fn change_topic_permissions(
    store: &MetadataStoreClient,
    actor: &AdminCaller,
    topic: &TopicName,
    revokes: bool,
    change: impl Fn(&mut JsonDocument),
) -> Result<()> {
    let key = topic_policies_key(topic);
    let found = store.get(key.clone()).await?;
    let (mut own, version) =
        found.map_or_else(Default::default, |found| (document(&found), found.version));
    let mut before = take(&mut own.clone(), DESTINATION_AUTH);
    let names: Vec<String> = match revokes && topic.as_str() == topic.base() {
        true => before.keys().cloned().collect(),
        false => vec![topic.as_str().to_owned()],
    };
    edit(&mut own, DESTINATION_AUTH, |by_name| {
        names.iter().for_each(|name| edit(by_name, name, &change))
    });
    let mut after = take(&mut own.clone(), DESTINATION_AUTH);
    if own.is_empty() {
        store.delete(key).await?;
    } else if !store
        .put(key, Value::Object(own).to_string(), Some(version))
        .await?
    {
        // The topic was deleted meanwhile.
        return Err(error::concurrent_modification());
    }
    for name in &names {
        let (before, after) = (take(&mut before, name), take(&mut after, name));
        actor.log_changes(DESTINATION_AUTH, name, &before, &after);
    }
    Ok(())
}

/// Returns the policy document that holds a topic's permissions. The topic must exist, unless
/// `allowAclChangesOnNonExistentTopics` is set.
pub async fn topic_document(control: &ControlPlane, name: &TopicName) -> Result<JsonDocument> {
    if !control.settings().allow_acl_changes_on_non_existent_topics {
        return Ok(topic_policies(control, name).await?.0);
    }
    // Permissions stored for a missing namespace would be inherited by the next namespace of that
    // name.
    if control.store.namespace(name.namespace()).await?.is_none() {
        return Err(error::not_found("Namespace not found"));
    }
    let stored = control.store.document(topic_policies_key(name)).await?;
    Ok(stored.unwrap_or_default())
}

/// Fails unless the topic exists or has stored permissions. A non-persistent topic does not survive
/// a restart, but its permissions do.
async fn check_revocable(control: &ControlPlane, name: &TopicName) -> Result<()> {
    let key = topic_policies_key(name);
    let stored = control.store.document(key).await?.unwrap_or_default();
    if granted_on(name, stored).is_empty() {
        topic_document(control, name).await?;
    }
    Ok(())
}

/// Returns the actions by role that `document` grants on exactly this topic name.
pub fn granted_on(topic: &TopicName, mut document: JsonDocument) -> JsonDocument {
    take(&mut take(&mut document, DESTINATION_AUTH), topic.as_str())
}

async fn check_changeable(control: &ControlPlane, topic: &TopicName, grants: bool) -> Result<()> {
    match grants {
        true => topic_document(control, topic).await.map(drop),
        false => check_revocable(control, topic).await,
    }
}

/// Replaces a role's actions on a topic, or revokes them if `actions` is `None`.
pub async fn set_on_topic(
    control: &ControlPlane,
    actor: &AdminCaller,
    topic: &TopicName,
    role: &str,
    actions: Option<Value>,
) -> Result<()> {
    let _changing = control.lock().await?;
    check_changeable(control, topic, actions.is_some()).await?;
    let change = |by_role: &mut JsonDocument| assign(by_role, role, actions.clone());
    change_topic_permissions(&control.store, actor, topic, actions.is_none(), change).await
}

/// Grants or revokes actions by role on several topics of one namespace. Either all topics are
/// changed or none.
pub async fn set_on_topics(
    control: &ControlPlane,
    actor: AdminCaller,
    by_topic: BTreeMap<TopicName, JsonDocument>,
    grants: bool,
) -> Result<()> {
    let Some(namespace) = by_topic.keys().next().map(TopicName::namespace) else {
        return Ok(());
    };
    if by_topic.keys().any(|it| it.namespace() != namespace) {
        return Err(error::invalid(
            "The namespace should be the same for all topics: send one request for each",
        ));
    }
    let turn = ScopedMetadataLock::take(control, AdminOperationScope::named(namespace)).await?;
    for topic in by_topic.keys() {
        check_changeable(control, topic, grants).await?;
    }
    let by_topic = by_topic.into_iter().collect();
    turn.run(MultiStepAdminOperation::Grant(TopicGrants {
        by_topic,
        grants,
        actor,
    }))
    .await
}

/// The multi-step operation that grants or revokes permissions on several topics, stored so that it
/// can be resumed after a crash.
#[derive(Serialize, Deserialize)]
pub(crate) struct TopicGrants {
    by_topic: Vec<(TopicName, JsonDocument)>,
    pub(crate) grants: bool,
    #[serde(skip)]
    actor: AdminCaller,
}

impl TopicGrants {
    pub(crate) async fn carry_out(&self, control: &ControlPlane) -> Result<()> {
        for (topic, given) in &self.by_topic {
            let change = |by_role: &mut JsonDocument| {
                for (role, actions) in given {
                    assign(by_role, role, self.grants.then(|| actions.clone()));
                }
            };
            change_topic_permissions(&control.store, &self.actor, topic, !self.grants, change)
                .await?;
        }
        Ok(())
    }
}
