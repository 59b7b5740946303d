//! Renders plans as text, Markdown and HTML for the CLI, the HTTP API and the console. This crate does no I/O.

#![expect(missing_docs, reason = "most public items are page models whose fields repeat the documented API types")]

pub mod addresses;
pub mod format;
pub mod html;
pub mod remedy;
pub mod screen;
pub mod short_ids;
pub mod slot_moves;
pub mod text;
