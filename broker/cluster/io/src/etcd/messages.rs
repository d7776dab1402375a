//! The messages of etcd's v3 API that a broker uses, with only the fields that it uses. Names and numbers are those of
//! `api/etcdserverpb/rpc.proto` and `api/mvccpb/kv.proto`.

use bytes::Bytes;
use prost::Message;

/// An etcd gRPC request, with its method path and response type.
pub(super) trait EtcdRequest: Message + 'static {
    const PATH: &'static str;
    type Response: Message + Default + 'static;
}

macro_rules! calls {
    ($($request:ident -> $response:ty = $path:literal;)+) => { $(
        impl EtcdRequest for $request {
            const PATH: &'static str = concat!("/etcdserverpb.", $path);
            type Response = $response;
        }
    )+ };
}

calls! {
    EtcdRangeRequest -> EtcdRangeResponse = "KV/Range";
    EtcdTxnRequest -> EtcdTxnResponse = "KV/Txn";
    WatchRequest -> WatchResponse = "Watch/Watch";
    LeaseGrantRequest -> LeaseResponse = "Lease/LeaseGrant";
    LeaseKeepAliveRequest -> LeaseResponse = "Lease/LeaseKeepAlive";
    LeaseRevokeRequest -> () = "Lease/LeaseRevoke";
    AuthenticateRequest -> AuthenticateResponse = "Auth/Authenticate";
    EtcdStatusRequest -> EtcdStatusResponse = "Maintenance/Status";
}

#[derive(Clone, Copy, Message)]
pub(super) struct ResponseHeader {
    #[prost(uint64, tag = "3")]
    pub revision: u64,
}

#[derive(Clone, Message)]
pub(super) struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(uint64, tag = "3")]
    pub mod_revision: u64,
    /// The key's value. Decoded as a copy, because a slice would keep the whole response in memory
    /// for as long as the value lives.
    #[prost(bytes = "vec", tag = "5")]
    pub value: Vec<u8>,
}

#[derive(Clone, Message)]
pub(super) struct EtcdRangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
    #[prost(uint64, tag = "3")]
    pub limit: u64,
    #[prost(uint64, tag = "4")]
    pub revision: u64,
    #[prost(bool, tag = "7")]
    pub serializable: bool,
}

#[derive(Clone, Message)]
pub(super) struct EtcdRangeResponse {
    #[prost(message, required, tag = "1")]
    pub header: ResponseHeader,
    #[prost(message, repeated, tag = "2")]
    pub kvs: Vec<KeyValue>,
    #[prost(bool, tag = "3")]
    pub more: bool,
}

/// Values of [`EtcdTxnCompare::result`].
pub(super) const EQUAL: i32 = 0;
pub(super) const GREATER: i32 = 1;

/// The value of [`EtcdTxnCompare::target`] for the revision of a key's last change.
pub(super) const MOD: i32 = 2;

#[derive(Clone, Message)]
pub(super) struct EtcdTxnCompare {
    #[prost(int32, tag = "1")]
    pub result: i32,
    #[prost(int32, tag = "2")]
    pub target: i32,
    #[prost(bytes = "bytes", tag = "3")]
    pub key: Bytes,
    #[prost(uint64, optional, tag = "6")]
    pub mod_revision: Option<u64>,
}

#[derive(Clone, Message)]
pub(super) struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    #[prost(int64, tag = "3")]
    pub lease: i64,
}

#[derive(Clone, Message)]
pub(super) struct DeleteRangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
}

/// One operation of a transaction. Exactly one field is set.
#[derive(Clone, Message)]
pub(super) struct EtcdTxnOp {
    #[prost(message, optional, tag = "2")]
    pub request_put: Option<PutRequest>,
    #[prost(message, optional, tag = "3")]
    pub request_delete_range: Option<DeleteRangeRequest>,
}

#[derive(Clone, Message)]
pub(super) struct EtcdTxnRequest {
    #[prost(message, repeated, tag = "1")]
    pub compare: Vec<EtcdTxnCompare>,
    #[prost(message, repeated, tag = "2")]
    pub success: Vec<EtcdTxnOp>,
}

#[derive(Clone, Message)]
pub(super) struct EtcdTxnResponse {
    #[prost(message, required, tag = "1")]
    pub header: ResponseHeader,
    #[prost(bool, tag = "2")]
    pub succeeded: bool,
}

#[derive(Clone, Message)]
pub(super) struct WatchCreateRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
    #[prost(uint64, tag = "3")]
    pub start_revision: u64,
}

#[derive(Clone, Message)]
pub(super) struct WatchRequest {
    #[prost(message, required, tag = "1")]
    pub create_request: WatchCreateRequest,
}

#[derive(Clone, Message)]
pub(super) struct EtcdWatchEvent {
    /// The field `type`: `PUT` is 0 and `DELETE` is 1.
    #[prost(bool, tag = "1")]
    pub is_delete: bool,
    #[prost(message, required, tag = "2")]
    pub kv: KeyValue,
}

#[derive(Clone, Message)]
pub(super) struct WatchResponse {
    #[prost(bool, tag = "4")]
    pub canceled: bool,
    #[prost(uint64, tag = "5")]
    pub compact_revision: u64,
    #[prost(string, tag = "6")]
    pub cancel_reason: String,
    #[prost(message, repeated, tag = "11")]
    pub events: Vec<EtcdWatchEvent>,
}

#[derive(Clone, Message)]
pub(super) struct LeaseGrantRequest {
    #[prost(uint64, tag = "1")]
    pub ttl: u64,
}

#[derive(Clone, Message)]
pub(super) struct LeaseKeepAliveRequest {
    #[prost(int64, tag = "1")]
    pub id: i64,
}

#[derive(Clone, Message)]
pub(super) struct LeaseRevokeRequest {
    #[prost(int64, tag = "1")]
    pub id: i64,
}

/// Decodes both `LeaseGrantResponse` and `LeaseKeepAliveResponse`.
#[derive(Clone, Message)]
pub(super) struct LeaseResponse {
    #[prost(int64, tag = "2")]
    pub id: i64,
    #[prost(int64, tag = "3")]
    pub ttl: i64,
}

#[derive(Clone, Message)]
pub(super) struct AuthenticateRequest {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub password: String,
}

#[derive(Clone, Message)]
pub(super) struct AuthenticateResponse {
    #[prost(string, tag = "2")]
    pub token: String,
}

#[derive(Clone, Message)]
pub(super) struct EtcdStatusRequest {}

#[derive(Clone, Message)]
pub(super) struct EtcdStatusResponse {
    #[prost(string, tag = "2")]
    pub version: String,
}
