//! Client requests that are waiting for a response.

pub(super) mod back_pressure;
pub(super) mod parking;
pub(super) mod reads;
pub(super) mod writes;
