//! Random admin calls. Most suit the current kind of their topic, so that they pass validation.

use serde_json::{Value, json};
use vela_control::audit::AdminCaller;
use vela_control::intents::{AdminOperationScope, complete_first};
use vela_control::subscriptions::{NewSubscription, cursor_at};
use vela_control::{
    ControlPlane, Result, clusters, namespaces, partitioned, permissions, scalable, tenants, topics,
};
use vela_engine::metadata::PartitionedTopic;
use vela_engine::name::TopicName;
use vela_engine::scalable::LayoutChange;
use vela_log::Position;
use vela_metadata::{JsonDocument, Table};

use self::AdminCall::*;
use super::{NAMESPACE, Scene, TENANT};

#[derive(Clone, Copy, Debug)]
enum AdminCall {
    CreateNamespace,
    DeleteNamespace,
    DeleteTenant,
    CreateCluster,
    DeleteCluster,
    Grant,
    Subscribe,
    CreatePlain,
    DeletePlain,
    CreatePartitioned,
    Grow(u32),
    Terminate,
    DeletePartitioned,
    CreateScalable,
    Migrate,
    ChangeLayout(LayoutChange),
    Register,
    Unsubscribe,
    DeleteScalable,
}

fn document(value: Value) -> JsonDocument {
    serde_json::from_value(value).unwrap()
}

fn draw(scene: &Scene, name: &TopicName) -> AdminCall {
    let below = |n| scene.servers().below(n);
    if scene.value(&Table::Namespace.key(NAMESPACE)).is_none() && below(4) > 0 {
        return CreateNamespace;
    }
    if below(6) == 0 {
        return scene.any(&[
            CreateCluster,
            DeleteCluster,
            DeleteNamespace,
            DeleteTenant,
            Grant,
            Grant,
        ]);
    }
    let scales = scene
        .cluster
        .config
        .jobs
        .as_ref()
        .unwrap()
        .scalable_topic_auto_scale_enabled;
    let stored = (below(8) > 0).then(|| (scene.layout(name), scene.partitions(name)));
    match stored.unwrap_or_default() {
        (Some(layout), _) if !scales && below(2) == 0 => {
            let [a, b] = [(); 2].map(|()| scene.any(&layout.active()).id);
            ChangeLayout(scene.any(&[
                LayoutChange::Split(a),
                LayoutChange::Merge(a, b),
                LayoutChange::Rebucket(a, 3),
            ]))
        }
        // Never delete this topic, so that some topics live until their empty segments are retired.
        (Some(_), _) if name.local() == "x1" => scene.any(&[Register, Unsubscribe, Unsubscribe]),
        (Some(_), _) => scene.any(&[Register, Register, Unsubscribe, DeleteScalable]),
        (None, Some(count)) => scene.any(&[
            Grow(count + 1),
            Subscribe,
            Terminate,
            Migrate,
            DeletePartitioned,
            DeletePartitioned,
        ]),
        (None, None) => scene.any(&[
            CreatePlain,
            CreatePartitioned,
            CreatePartitioned,
            CreateScalable,
            Subscribe,
            Migrate,
            DeletePlain,
            DeletePlain,
        ]),
    }
}

/// Creates the cluster, tenant and namespace. Errors are ignored, since each call is rejected if it
/// has succeeded earlier or if the previous step failed.
async fn create_namespace(control: &ControlPlane, grant: JsonDocument) -> Result<()> {
    drop(clusters::create(control, &control.cluster, JsonDocument::new()).await);
    let tenant = document(json!({ "allowedClusters": [*control.cluster] }));
    drop(tenants::create(control, &AdminCaller::default(), TENANT, tenant).await);
    let policies =
        json!({ "auth_policies": { "destination_auth": { "persistent://t/n/granted": grant } } });
    namespaces::create(
        control,
        AdminCaller::default(),
        NAMESPACE,
        document(policies),
        &[],
    )
    .await
}

async fn make(
    control: &ControlPlane,
    call: AdminCall,
    name: &TopicName,
    force: bool,
) -> Result<()> {
    complete_first(control, AdminOperationScope::topic(name)).await?;
    let grant = document(json!({ "r": ["produce"] }));
    match call {
        CreateNamespace => create_namespace(control, grant).await,
        DeleteNamespace => namespaces::delete(control, NAMESPACE.into(), force).await,
        DeleteTenant => tenants::delete(control, TENANT.into(), force).await,
        CreateCluster => {
            clusters::create(control, "other", JsonDocument::new()).await?;
            clusters::set_domain(control, "other", "d", &[]).await
        }
        DeleteCluster => clusters::delete(control, "other".into()).await,
        Grant => {
            permissions::set_on_topics(
                control,
                AdminCaller::default(),
                [(name.clone(), grant)].into(),
                force,
            )
            .await
        }
        Subscribe => {
            let (topic, at) = (name.clone(), cursor_at(Position::EARLIEST));
            let call = NewSubscription {
                topic,
                name: "s".into(),
                at,
                properties: Vec::new(),
                replicated: false,
            };
            call.create(control).await
        }
        CreatePlain => topics::create(control, name, &[]).await,
        DeletePlain => topics::delete(control, name, force).await,
        CreatePartitioned => {
            let topic = PartitionedTopic {
                count: 2,
                ..Default::default()
            };
            partitioned::create(control, name, topic, false).await
        }
        Grow(count) => partitioned::grow(control, name, count, false).await,
        Terminate => topics::terminate_partitions(control, name).await.map(drop),
        DeletePartitioned => partitioned::delete(control, name, force).await,
        CreateScalable => scalable::create(control, name, 2, Vec::new()).await,
        Migrate => scalable::migrate(control, name, force).await,
        ChangeLayout(change) => scalable::change(control, name, None, change).await,
        Register => scalable::subscriptions::create(control, name, "s", force).await,
        Unsubscribe => scalable::subscriptions::unsubscribe(control, name, "s").await,
        DeleteScalable => scalable::delete(control, name, force).await,
    }
}

pub(super) async fn make_one(scene: &Scene) {
    let (name, servers) = (scene.any(&scene.names), scene.servers());
    let (call, force, own) = (draw(scene, &name), servers.below(4) > 0, name.clone());
    let note_deletion = |stage: usize| {
        let mut all = scene.single_deletions.borrow_mut();
        all.entry(name.to_string()).or_default()[stage] += usize::from(matches!(call, DeletePlain));
    };
    note_deletion(0);
    let start = servers.now();
    let outcome = scene
        .cluster
        .admin(async move |control| make(control, call, &own, force).await)
        .await;
    if std::env::var_os("VELA_SIM_DUMP").is_some() {
        println!(
            "{start}..{}: {call:?} of {name}, force {force}: {outcome:?}",
            servers.now()
        );
    }
    match outcome {
        // Without a stored intent, a call with an unknown outcome may take effect at any later
        // time.
        Err(error) if error.kind() == vela_control::ControlPlaneErrorKind::OutcomeUnknown => {
            servers.count("unknown outcomes")
        }
        _ => note_deletion(1),
    }
}
