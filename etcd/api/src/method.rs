//! The table of the methods that the gateway serves, with their paths and message types.

use bytes::Bytes;
use prost::Message;

use super::auth::*;
use super::cluster::*;
use super::health::*;
use super::kv::*;
use super::lease::*;
use super::lock::*;
use super::watch::*;

/// A request message, which determines its method and the type of its response.
pub trait Rpc: Message + Default + Into<Request> {
    /// The method that takes this request.
    const METHOD: Method;
    /// The message that the method returns.
    type Response: Message + Default;
}

/// Declares [`Method`] and [`Request`] with one variant for each method, and [`Response`] with one
/// variant for each type of response.
macro_rules! methods {
    (
        $($name:ident $request:tt -> $response:ident, $grpc:literal, $json:tt;)*
        --- $($others:tt)*
    ) => {
        methods!(@all $($name $request -> $response, $grpc, $json;)* $($others)*);

        /// A response from any method. Each variant is named after the first method that has its
        /// type.
        #[derive(Clone, Debug, PartialEq, serde::Serialize)]
        #[serde(untagged)]
        pub enum Response {$(
            #[doc = concat!("A response from `", $grpc, "`.")]
            $name($response),
        )*}

        impl Response {
            /// Returns the length of the protobuf form, in bytes.
            pub fn protobuf_len(&self) -> usize {
                match self { $(Self::$name(message) => message.encoded_len(),)* }
            }

            /// Appends the protobuf form to `buffer`.
            pub fn encode_protobuf(&self, buffer: &mut Vec<u8>) {
                match self { $(Self::$name(message) => message.encode_raw(buffer),)* }
            }
        }

        $(
            impl From<$response> for Response {
                fn from(message: $response) -> Self {
                    Self::$name(message)
                }
            }
        )*
    };
    (@all
        $($name:ident($request:ident) -> $response:ident, $grpc:literal, [$($json:literal),*];)*
    ) => {
        /// A method that the gateway serves.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Method {$(
            #[doc = concat!("`", $grpc, "`")]
            $name,
        )*}

        /// A request to any method.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Request {$(
            #[doc = concat!("A request to `", $grpc, "`.")]
            $name($request),
        )*}

        impl Method {
            /// All methods.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Returns the method's gRPC path, such as `/etcdserverpb.KV/Range`.
            #[must_use]
            pub fn grpc_path(self) -> &'static str {
                match self { $(Self::$name => concat!("/", $grpc),)* }
            }

            /// Returns the method's JSON paths without the version prefix, such as `kv/range`.
            #[must_use]
            pub fn json_paths(self) -> &'static [&'static str] {
                match self { $(Self::$name => &[$($json),*],)* }
            }

            /// Decodes a request to this method from protobuf.
            ///
            /// # Errors
            /// Fails if `message` is malformed.
            pub fn decode_protobuf(self, message: Bytes) -> Result<Request, prost::DecodeError> {
                Ok(match self { $(Self::$name => Request::$name(Message::decode(message)?),)* })
            }

            /// Decodes a request to this method from one JSON object. Unknown fields are ignored.
            ///
            /// # Errors
            /// Fails if `message` is malformed.
            pub fn decode_json(self, message: &[u8]) -> serde_json::Result<Request> {
                Ok(match self {
                    $(Self::$name => Request::$name(serde_json::from_slice(message)?),)*
                })
            }
        }

        impl Request {
            /// Returns the method that takes this request.
            pub fn method(&self) -> Method {
                match self { $(Self::$name(_) => Method::$name,)* }
            }

            /// Returns the length of the protobuf form, in bytes.
            pub fn protobuf_len(&self) -> usize {
                match self { $(Self::$name(message) => message.encoded_len(),)* }
            }
        }

        $(
            impl Rpc for $request {
                const METHOD: Method = Method::$name;
                type Response = $response;
            }

            impl From<$request> for Request {
                fn from(message: $request) -> Self {
                    Self::$name(message)
                }
            }
        )*
    };
}

methods! {
    HealthCheck(HealthCheckRequest) -> HealthCheckResponse, "grpc.health.v1.Health/Check", [];
    Range(RangeRequest) -> RangeResponse, "etcdserverpb.KV/Range", ["kv/range"];
    RangeStream(RangeStreamRequest) -> RangeStreamResponse, "etcdserverpb.KV/RangeStream", [];
    Put(PutRequest) -> PutResponse, "etcdserverpb.KV/Put", ["kv/put"];
    DeleteRange(DeleteRangeRequest) -> DeleteRangeResponse,
        "etcdserverpb.KV/DeleteRange", ["kv/deleterange"];
    Txn(TxnRequest) -> TxnResponse, "etcdserverpb.KV/Txn", ["kv/txn"];
    Compact(CompactionRequest) -> Confirmation, "etcdserverpb.KV/Compact", ["kv/compaction"];
    Watch(WatchRequest) -> WatchResponse, "etcdserverpb.Watch/Watch", ["watch"];
    LeaseGrant(LeaseGrantRequest) -> LeaseResponse,
        "etcdserverpb.Lease/LeaseGrant", ["lease/grant"];
    LeaseTimeToLive(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse,
        "etcdserverpb.Lease/LeaseTimeToLive", ["lease/timetolive", "kv/lease/timetolive"];
    LeaseLeases(LeaseLeasesRequest) -> LeaseLeasesResponse,
        "etcdserverpb.Lease/LeaseLeases", ["lease/leases", "kv/lease/leases"];
    Authenticate(AuthenticateRequest) -> AuthenticateResponse,
        "etcdserverpb.Auth/Authenticate", ["auth/authenticate"];
    AuthStatus(AuthStatusRequest) -> AuthStatusResponse,
        "etcdserverpb.Auth/AuthStatus", ["auth/status"];
    RoleGet(AuthRoleGetRequest) -> AuthRoleGetResponse,
        "etcdserverpb.Auth/RoleGet", ["auth/role/get"];
    UserList(AuthUserListRequest) -> AuthUserListResponse,
        "etcdserverpb.Auth/UserList", ["auth/user/list"];
    RoleList(AuthRoleListRequest) -> AuthRoleListResponse,
        "etcdserverpb.Auth/RoleList", ["auth/role/list"];
    Lock(LockRequest) -> LockResponse, "v3lockpb.Lock/Lock", ["lock/lock"];
    Campaign(CampaignRequest) -> CampaignResponse,
        "v3electionpb.Election/Campaign", ["election/campaign"];
    Leader(LeaderRequest) -> LeaderResponse, "v3electionpb.Election/Leader", ["election/leader"];
    MemberList(MemberListRequest) -> MemberListResponse,
        "etcdserverpb.Cluster/MemberList", ["cluster/member/list"];
    MemberAdd(MemberAddRequest) -> MemberAddResponse,
        "etcdserverpb.Cluster/MemberAdd", ["cluster/member/add"];
    Status(StatusRequest) -> StatusResponse,
        "etcdserverpb.Maintenance/Status", ["maintenance/status"];
    Alarm(AlarmRequest) -> AlarmResponse, "etcdserverpb.Maintenance/Alarm", ["maintenance/alarm"];
    MoveLeader(MoveLeaderRequest) -> EmptyResponse,
        "etcdserverpb.Maintenance/MoveLeader", ["maintenance/transfer-leadership"];
    Snapshot(SnapshotRequest) -> SnapshotResponse,
        "etcdserverpb.Maintenance/Snapshot", ["maintenance/snapshot"];
    Hash(HashRequest) -> HashResponse, "etcdserverpb.Maintenance/Hash", ["maintenance/hash"];
    // The remaining methods reuse a response type from above.
    ---
    HashKv(HashKvRequest) -> HashResponse,
        "etcdserverpb.Maintenance/HashKV", ["maintenance/hashkv"];
    HealthWatch(HealthWatchRequest) -> HealthCheckResponse, "grpc.health.v1.Health/Watch", [];
    LeaseKeepAlive(LeaseKeepAliveRequest) -> LeaseResponse,
        "etcdserverpb.Lease/LeaseKeepAlive", ["lease/keepalive"];
    LeaseRevoke(LeaseRevokeRequest) -> Confirmation,
        "etcdserverpb.Lease/LeaseRevoke", ["lease/revoke", "kv/lease/revoke"];
    Unlock(UnlockRequest) -> Confirmation, "v3lockpb.Lock/Unlock", ["lock/unlock"];
    Proclaim(ProclaimRequest) -> Confirmation,
        "v3electionpb.Election/Proclaim", ["election/proclaim"];
    Observe(ObserveRequest) -> LeaderResponse,
        "v3electionpb.Election/Observe", ["election/observe"];
    Resign(ResignRequest) -> Confirmation, "v3electionpb.Election/Resign", ["election/resign"];
    MemberPromote(MemberPromoteRequest) -> MemberListResponse,
        "etcdserverpb.Cluster/MemberPromote", ["cluster/member/promote"];
    MemberUpdate(MemberUpdateRequest) -> MemberListResponse,
        "etcdserverpb.Cluster/MemberUpdate", ["cluster/member/update"];
    MemberRemove(MemberRemoveRequest) -> MemberListResponse,
        "etcdserverpb.Cluster/MemberRemove", ["cluster/member/remove"];
    Defragment(DefragmentRequest) -> EmptyResponse,
        "etcdserverpb.Maintenance/Defragment", ["maintenance/defragment"];
    AuthEnable(AuthEnableRequest) -> Confirmation, "etcdserverpb.Auth/AuthEnable", ["auth/enable"];
    AuthDisable(AuthDisableRequest) -> Confirmation,
        "etcdserverpb.Auth/AuthDisable", ["auth/disable"];
    UserAdd(AuthUserAddRequest) -> Confirmation, "etcdserverpb.Auth/UserAdd", ["auth/user/add"];
    UserGet(AuthUserGetRequest) -> AuthRoleListResponse,
        "etcdserverpb.Auth/UserGet", ["auth/user/get"];
    UserDelete(AuthUserDeleteRequest) -> Confirmation,
        "etcdserverpb.Auth/UserDelete", ["auth/user/delete"];
    UserChangePassword(AuthUserChangePasswordRequest) -> Confirmation,
        "etcdserverpb.Auth/UserChangePassword", ["auth/user/changepw"];
    UserGrantRole(AuthUserGrantRoleRequest) -> Confirmation,
        "etcdserverpb.Auth/UserGrantRole", ["auth/user/grant"];
    UserRevokeRole(AuthUserRevokeRoleRequest) -> Confirmation,
        "etcdserverpb.Auth/UserRevokeRole", ["auth/user/revoke"];
    RoleAdd(AuthRoleAddRequest) -> Confirmation, "etcdserverpb.Auth/RoleAdd", ["auth/role/add"];
    RoleDelete(AuthRoleDeleteRequest) -> Confirmation,
        "etcdserverpb.Auth/RoleDelete", ["auth/role/delete"];
    RoleGrantPermission(AuthRoleGrantPermissionRequest) -> Confirmation,
        "etcdserverpb.Auth/RoleGrantPermission", ["auth/role/grant"];
    RoleRevokePermission(AuthRoleRevokePermissionRequest) -> Confirmation,
        "etcdserverpb.Auth/RoleRevokePermission", ["auth/role/revoke"];
}

impl Method {
    /// Returns whether a call of this method is a *waiter*, which waits for other callers' locks
    /// for any length of time.
    #[must_use]
    pub fn is_waiter(self) -> bool {
        matches!(self, Self::Lock | Self::Campaign | Self::Observe)
    }

    /// Returns whether this method changes the members.
    #[must_use]
    pub fn changes_members(self) -> bool {
        matches!(
            self,
            Self::MemberAdd | Self::MemberPromote | Self::MemberUpdate | Self::MemberRemove
        )
    }

    /// Returns whether only a user with the role `root` may call this method, even though the nodes
    /// would allow other users some of the requests that the gateway sends for it.
    #[must_use]
    pub fn needs_root(self) -> bool {
        self.changes_members() || matches!(self, Self::Defragment | Self::MoveLeader)
    }

    /// Returns whether this method belongs to the Auth service.
    #[must_use]
    pub fn is_auth(self) -> bool {
        self.grpc_path().starts_with("/etcdserverpb.Auth/")
    }

    /// Returns whether this method is a login or a health check, which a caller without a user can
    /// make.
    #[must_use]
    pub fn is_public(self) -> bool {
        self == Self::Authenticate || self.is_probe()
    }

    /// Returns whether this method is a health check, which needs no certificate or token.
    #[must_use]
    pub fn is_probe(self) -> bool {
        matches!(self, Self::HealthCheck | Self::HealthWatch)
    }

    /// Returns whether a call of this method carries any number of requests and responses, rather
    /// than one of each. `RangeStream` counts as unary, because it is scheduled and limited like a
    /// `Range` of several pages.
    #[must_use]
    pub fn is_streaming(self) -> bool {
        matches!(
            self,
            Self::Watch | Self::LeaseKeepAlive | Self::Observe | Self::Snapshot | Self::HealthWatch
        )
    }
}

impl Request {
    /// Returns the key under which the request is logged and counted: its first key, or the name
    /// of its lock or election. Returns `None` if it has neither.
    pub fn first_key(&self) -> Option<&[u8]> {
        Some(match self {
            Self::Range(range) => &range.key,
            Self::RangeStream(stream) => &stream.0.key,
            Self::Put(put) => &put.key,
            Self::DeleteRange(delete) => &delete.key,
            Self::Txn(txn) => return first_key_of_txn(txn),
            Self::Watch(watch) => &watch.create_request.as_ref()?.key,
            Self::Lock(lock) => &lock.name,
            Self::Unlock(unlock) => &unlock.key,
            Self::Campaign(campaign) => &campaign.name,
            Self::Leader(leader) => &leader.name,
            Self::Observe(observe) => &observe.name,
            Self::Proclaim(proclaim) => &proclaim.leader.as_ref()?.key,
            Self::Resign(resign) => &resign.leader.as_ref()?.key,
            _ => return None,
        })
    }
}

/// Returns the key of the first operation of `txn`, or of its first compare if it has no operation.
fn first_key_of_txn(txn: &TxnRequest) -> Option<&[u8]> {
    let Some(operation) = txn.success.first().or(txn.failure.first()) else {
        return txn.compare.first().map(|compare| &compare.key[..]);
    };
    (operation.request_range.as_ref().map(|range| &range.key[..]))
        .or(operation.request_put.as_ref().map(|put| &put.key[..]))
        .or(operation.request_delete_range.as_ref().map(|delete| &delete.key[..]))
        .or_else(|| first_key_of_txn(operation.request_txn.as_ref()?))
}
