//! Runs the commands of the guides in containers, without a container engine. The suites `deploy` and
//! `etcd_deploy` share this code.

#![expect(missing_docs, reason = "this crate is not published")]

pub mod guide;
pub mod json;
pub mod project;
pub mod sandbox;
