//! The page that says which node has a slot or a key, and lists how it came there.

use askama::Template;
use slotkeeper_core::wire::{ExplainView, SlotView};

use super::Form;
use super::text::{ToHtml, Words};
use crate::slot_moves::describe_gap;

#[derive(Template)]
#[template(path = "slot.html")]
pub struct SlotPage<'a> {
    pub cluster: &'a str,
    pub form: &'a Form,
    /// `None` until the form names a slot or a key.
    pub found: Option<(SlotView, ExplainView)>,
}
