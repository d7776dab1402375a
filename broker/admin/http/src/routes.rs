//! Route builders that require each route to declare the [`Operation`] to authorize. These types
//! mirror axum's and are the only way to add routes to the server, so a route without an operation
//! does not compile.

use crate::{ApiState, admission, audit, authorization, intents, response};
use axum::Router;
use axum::extract::Request;
use axum::handler::Handler;
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use axum::routing::MethodRouter;
use serde_json::{Value, json};
use std::pin::Pin;
use std::sync::Arc;

pub(super) use vela_engine::authorization::Operation;

/// The path that lists every route with the permission it needs.
const LIST: &str = "/admin/v2/brokers/routes";

type ResponseFuture = Pin<Box<dyn Future<Output = Response> + Send>>;

/// A type-erased handler. axum's services and layers are generic over the handler, and would
/// otherwise be compiled once per route.
#[derive(Clone)]
struct BoxedHandler(Arc<dyn Fn(Request, ApiState) -> ResponseFuture + Send + Sync>);

impl BoxedHandler {
    fn new<T>(handler: impl Handler<T, ApiState, Future = ResponseFuture>) -> Self {
        Self(Arc::new(move |request, api| {
            handler.clone().call(request, api)
        }))
    }
}

impl Handler<(), ApiState> for BoxedHandler {
    type Future = ResponseFuture;

    fn call(self, request: Request, api: ApiState) -> ResponseFuture {
        (self.0)(request, api)
    }
}

struct MethodRoute {
    method: &'static str,
    operation: Operation,
    /// Whether the route is a modifying admin call. True for every method except GET, unless the
    /// route overrides it.
    is_change: bool,
    /// Whether the route has side effects even though it is not a modifying admin call.
    has_effect: bool,
    is_streamed: bool,
    handler: MethodRouter<ApiState>,
}

impl MethodRoute {
    /// Returns whether `readOnlyRoles` may use the route. Routes that expose function code are
    /// excluded.
    fn allows_read_only_roles(&self) -> bool {
        use Operation::{
            CallFunctionsWorker, ManagePackages, OpenConsumerSocket, OpenMultiTopicSocket,
            OpenProducerSocket, Produce,
        };
        let is_client = matches!(
            self.operation,
            Produce | OpenProducerSocket | OpenConsumerSocket | OpenMultiTopicSocket
        );
        !(self.is_change
            || self.has_effect
            || is_client
            || matches!(self.operation, ManagePackages | CallFunctionsWorker))
    }
}

/// The handlers of one path, by HTTP method.
pub(super) struct MethodHandlers(Vec<MethodRoute>);

macro_rules! methods {
    ($($name:ident $method:literal),+) => { $(
        pub(super) fn $name<T>(
            operation: Operation,
            handler: impl Handler<T, ApiState, Future = ResponseFuture>,
        ) -> MethodHandlers {
            MethodHandlers(Vec::new()).$name(operation, handler)
        }

        impl MethodHandlers {
            pub(super) fn $name<T>(
                mut self,
                operation: Operation,
                handler: impl Handler<T, ApiState, Future = ResponseFuture>,
            ) -> Self {
                let handler = axum::routing::$name(BoxedHandler::new(handler));
                let is_change = $method != "GET" && operation != Operation::Produce;
                self.0.push(MethodRoute { method: $method, operation, is_change, has_effect: false, is_streamed: false, handler });
                self
            }
        }
    )+ };
}

methods!(get "GET", put "PUT", post "POST", delete "DELETE");

impl MethodHandlers {
    /// Marks these methods as read-only: they take a body only to describe a query.
    pub(super) fn read_only(mut self) -> Self {
        self.0.iter_mut().for_each(|route| route.is_change = false);
        self
    }

    /// Marks a GET as having side effects, as it does in Pulsar.
    pub(super) fn with_effect(mut self) -> Self {
        self.0.iter_mut().for_each(|route| route.has_effect = true);
        self
    }

    /// Marks these methods as streaming: they read an [`admission::UnreadRequestBody`] body in chunks, and do
    /// their own memory accounting.
    pub(super) fn streamed(mut self) -> Self {
        self.0.iter_mut().for_each(|route| route.is_streamed = true);
        self
    }
}

/// A set of paths with their handlers. The path parameters `{tenant}`, `{namespace}`, `{topic}` and
/// `{subscription}` name the resource on which the operation is authorized.
pub(super) struct AuthorizedRoutes {
    prefix: String,
    paths: Vec<(String, MethodHandlers)>,
}

impl AuthorizedRoutes {
    pub(super) fn new() -> Self {
        Self::under("")
    }

    /// Creates an empty set of routes whose paths are relative to `prefix`.
    pub(super) fn under(prefix: &str) -> Self {
        Self {
            prefix: prefix.to_owned(),
            paths: Vec::new(),
        }
    }

    pub(super) fn route(mut self, path: &str, methods: MethodHandlers) -> Self {
        self.paths.push((format!("{}{path}", self.prefix), methods));
        self
    }

    /// Adds another set of routes, which keep their own prefix.
    pub(super) fn merge(mut self, other: Self) -> Self {
        self.paths.extend(other.paths);
        self
    }

    /// Builds the axum router. No handler or extractor runs before its operation is authorized, and
    /// no change is made before it is logged.
    pub(super) fn into_router(self, api: &ApiState) -> Router<ApiState> {
        let list: Arc<str> = self.describe().to_string().into();
        let show = move || async move { response::text(list.to_string()) };
        let mut router = Router::new();
        let own = Self::new().route(LIST, get(Operation::ManageBroker, show));
        for (path, methods) in self.merge(own).paths {
            let guarded = methods.0.into_iter().map(|route| {
                let state = (api.clone(), route.operation, route.is_streamed);
                let admit = from_fn_with_state(state, admission::admit);
                let state = (api.clone(), route.operation, route.allows_read_only_roles());
                let guard = from_fn_with_state(state, authorization::guard);
                if !route.is_change {
                    return route.handler.route_layer((guard, admit));
                }
                let complete = from_fn_with_state(api.clone(), intents::complete_first);
                route.handler.route_layer((
                    guard,
                    admit,
                    from_fn_with_state(api.clone(), audit::log_call),
                    complete,
                ))
            });
            router = router.route(
                &path,
                guarded.fold(MethodRouter::new(), MethodRouter::merge),
            );
        }
        router
    }

    fn describe(&self) -> Value {
        let rows = self.paths.iter().flat_map(|(path, methods)| {
            methods.0.iter().map(move |route| {
                let needs = route.operation.need().name();
                json!({ "method": route.method, "path": path, "needs": needs })
            })
        });
        rows.collect()
    }
}
