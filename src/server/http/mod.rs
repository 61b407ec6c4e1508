//! The HTTP endpoints: probes, metrics, status and the live view.
//!
//! `protocol` maps requests to routes. `HttpConnections` owns the state of each HTTP connection.
//! `Pages` builds the response for an [`HttpRoute`], and `overview` builds the node state that
//! the page in `view/` displays.

mod connections;
mod overview;
mod pages;
mod protocol;

pub(super) use self::connections::{
    HttpConnections, VIEWER_OUTPUT_BYTES, Visitor, reject_plain_text,
};
pub use self::pages::view_html;
pub(super) use self::pages::{Pages, view_page, yes_or_no};
pub(super) use self::protocol::is_first_byte;
pub use self::protocol::{
    AfterResponse, HttpRequest, HttpResponse, HttpRoute, RequestOrigin, Viewer, cut,
};
