//! The messages of gRPC's standard health service, `grpc.health.v1.Health`.

use super::json;

messages! {
    /// Asks for the current health of a service.
    pub struct HealthCheckRequest: Deserialize {
        /// The name of the service. The gateway knows only the empty name, which means the whole
        /// server.
        pub service: String = 1,
    }

    /// Asks for the health of a service, and for each change of it.
    pub struct HealthWatchRequest: Deserialize {
        /// The name of the service, as in [`HealthCheckRequest`].
        pub service: String = 1,
    }

    /// The current health of a service.
    pub struct HealthCheckResponse {
        /// A [`ServingStatus`].
        pub status: i32 = 1 as "json::Names::<ServingStatus>",
    }
}

enumeration! {
    /// The health of a service.
    pub enum ServingStatus {
        /// Calls can succeed.
        Serving = 1 as "SERVING",
        /// The cluster has no reachable leader, or the gateway is shutting down.
        NotServing = 2 as "NOT_SERVING",
        /// No service has the name that is watched.
        ServiceUnknown = 3 as "SERVICE_UNKNOWN",
    }
}
