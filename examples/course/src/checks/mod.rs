//! The checks of steps 1 to 8.

use crate::check::Check;

pub(crate) const CHECKS: [&[Check]; 0] = [];
