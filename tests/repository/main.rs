//! Checks on the repository itself: the imports in `src`, and whether the docs match the code.

mod docs;
mod layers;
mod protocol_doc;
