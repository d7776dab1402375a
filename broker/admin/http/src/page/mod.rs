//! Routes that only the web UI and the commands of `vela` use, and that may change with them. The
//! web UI's topic lists are in `diagnosis`, and its static files are in `ui`.

mod count;
mod messages;

pub(super) use self::messages::SEARCHES;

use crate::authentication::CredentialExpiryTime;
use crate::policies::levels;
use crate::routes::Operation::{
    InspectTopic, ManageBroker, ManagePolicies, ReadMessages, ReadTenant, ReadVersion,
    UseSubscription,
};
use crate::routes::{AuthorizedRoutes, get, post};
use crate::{ApiResult, ApiState, response, wall_ms};
use axum::http::request::Parts;
use serde_json::json;
use vela_control::audit::AdminCaller;
use vela_engine::authorization::{Authorizer, ProtectedResource, RolePermissions};
use vela_metadata::Table;

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under("/admin/v2")
        .route("/brokers/access", get(ReadVersion, access))
        .route(
            "/namespaces/{tenant}/{namespace}/policyLevels",
            get(ManagePolicies, levels::of_namespace),
        )
        .route(
            "/persistent/{tenant}/{namespace}/{topic}/countMessages",
            get(InspectTopic, count::of_topic),
        )
        .route(
            "/persistent/{tenant}/{namespace}/{topic}/subscription/{subscription}/countMessages",
            get(UseSubscription, count::of_topic),
        )
        .route(
            "/scalable/{tenant}/{namespace}/{topic}/countMessages",
            get(InspectTopic, count::of_scalable),
        )
        .route(
            "/scalable/{tenant}/{namespace}/{topic}/subscriptions/{subscription}/countMessages",
            get(UseSubscription, count::of_scalable),
        )
        .merge(topic_routes("persistent"))
        .merge(topic_routes("non-persistent"))
}

fn topic_routes(domain: &str) -> AuthorizedRoutes {
    let base = format!("/admin/v2/{domain}/{{tenant}}/{{namespace}}/{{topic}}");
    AuthorizedRoutes::under(&base)
        .route("/policyLevels", get(ManagePolicies, levels::of_topic))
        .route(
            "/searchMessages",
            post(ReadMessages, messages::search).read_only(),
        )
        .route(
            "/subscription/{subscription}/searchMessages",
            post(ReadMessages, messages::search).read_only(),
        )
}

/// Returns the caller's role, whether the role is a super user, the tenants that it administers, and
/// how long its credentials last. The web UI uses this to choose its start page.
async fn access(api: ApiState, actor: AdminCaller, request: Parts) -> ApiResult {
    let tenants = api.store.list(Table::Tenant.all().into()).await?;
    let authorizer = Authorizer::of(&api.settings());
    let principal = actor.principal.as_ref();
    let allows = |permissions: &RolePermissions, operation, tenant| {
        let resource = ProtectedResource::namespace(tenant);
        let check = |each: &Authorizer| each.check(permissions, principal, operation, resource);
        authorizer.as_ref().is_none_or(|each| check(each).is_ok())
    };
    let is_super_user = allows(&RolePermissions::default(), ManageBroker, "");
    let administered = tenants.iter().filter_map(|(key, stored)| {
        let mut permissions = RolePermissions::default();
        permissions.apply(key, Some(&stored.value));
        let tenant = Table::Tenant.name(key)?;
        allows(&permissions, ReadTenant, tenant).then_some(tenant)
    });
    let mut access = json!({
        "cluster": *api.cluster,
        "version": env!("CARGO_PKG_VERSION"),
        "role": principal.map(|each| &**each.original.as_ref().unwrap_or(&each.role)),
        "superUser": is_super_user,
        "tenants": administered.collect::<Vec<_>>(),
    });
    if let Some(CredentialExpiryTime(at)) = request.extensions.get()
        && let Some(access) = access.as_object_mut()
    {
        // A duration, because the browser's clock may differ.
        access.insert("expiresInMs".into(), at.saturating_sub(wall_ms()).into());
    }
    if !is_super_user
        && authorizer.is_some_and(|it| it.may_look(principal))
        && let Some(access) = access.as_object_mut()
    {
        access.insert("readOnly".into(), true.into());
    }
    if let Some((peers, access)) = api.peers.as_ref().zip(access.as_object_mut()) {
        access.insert(
            "broker".into(),
            crate::cluster::own_name(&peers.cluster.current_map()).into(),
        );
    }
    Ok(response::value(&access))
}
