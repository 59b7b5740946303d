//! Renders plans as text and Markdown for the CLI and the HTTP API. This module does no I/O.

pub mod curve;
pub mod format;
pub mod screen;
pub mod short_ids;
pub mod text;
