//! The building blocks of the web console's forms: the submitted values, input fields and buttons.
//!
//! The server renders a page again after a failed submission. It passes the values and the API error as a [`Form`], so
//! that each field keeps its input and shows its own error. The query parameters of a `GET` request arrive in the same
//! way.

use askama::Template;
use askama::filters::HtmlSafe;
use slotkeeper_core::domain::Permission;
use slotkeeper_core::wire::{Problem, WhoAmI};

use super::text::Words;

/// The number of table rows that a page shows by default.
pub const ROWS_SHOWN: usize = 16;

/// The submitted values of a form, and the error that they caused, if any. A page uses them to refill its fields and to
/// show the error.
#[derive(Default)]
pub struct Form {
    pub values: Vec<(String, String)>,
    pub error: Option<Box<Problem>>,
}

impl Form {
    /// Returns all values of a parameter.
    #[must_use]
    pub fn all(&self, name: &str) -> Vec<&str> {
        self.values.iter().filter(|(key, _)| key == name).map(|(_, value)| value.as_str()).collect()
    }

    /// Returns the first value of a parameter, or an empty string.
    #[must_use]
    pub fn get(&self, name: &str) -> &str {
        self.all(name).first().copied().unwrap_or_default()
    }

    /// Returns the trimmed value of a parameter, unless it is empty.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<&str> {
        Some(self.get(name).trim()).filter(|text| !text.is_empty())
    }

    /// Splits a parameter at white space and commas.
    #[must_use]
    pub fn list(&self, name: &str) -> Vec<&str> {
        self.get(name).split(|c: char| c.is_whitespace() || c == ',').filter(|word| !word.is_empty()).collect()
    }

    /// Returns what selects the shard to highlight: an address that the user has typed, or the ID of a clicked shard.
    #[must_use]
    pub fn selection(&self) -> &str {
        self.text("find").unwrap_or(self.get("shard"))
    }

    pub(super) fn has(&self, name: &str, value: &str) -> bool {
        self.all(name).contains(&value)
    }

    /// Returns how many rows a table shows. The parameter `all` lifts the limit.
    pub(super) fn row_limit(&self) -> usize {
        if self.text("all").is_some() { usize::MAX } else { ROWS_SHOWN }
    }

    /// Returns the input field `name`, with its submitted value and the error if that is about this field.
    pub(super) fn field(&self, name: &'static str, label: &'static str) -> Field<'_> {
        let error = self.error.as_ref().filter(|error| error.field.as_deref() == Some(name));
        let error = error.map(|error| error.detail.trim_start_matches(&format!("{name}: ")));
        Field { name, label, value: self.get(name), error, kind: "text", hint: "", options: "" }
    }
}

/// An input field with its label. `field.html` renders it.
#[derive(Template)]
#[template(path = "field.html")]
pub(super) struct Field<'a> {
    name: &'static str,
    label: &'static str,
    value: &'a str,
    error: Option<&'a str>,
    kind: &'static str,
    hint: &'static str,
    options: &'static str,
}

impl HtmlSafe for Field<'_> {}

impl Field<'_> {
    /// Sets the `type` attribute of the `<input>` element. The value `textarea` renders a `<textarea>` instead.
    pub const fn kind(self, kind: &'static str) -> Self {
        Self { kind, ..self }
    }

    pub const fn hint(self, hint: &'static str) -> Self {
        Self { hint, ..self }
    }

    /// Makes the field a choice among the space-separated `options`.
    pub const fn options(self, options: &'static str) -> Self {
        Self { options, ..self }
    }
}

/// A button that submits its form with the operation name `op`, or opens another page. Disabling a button is only a
/// hint to the user; the API itself rejects operations that are not allowed.
pub(super) struct Button {
    op: &'static str,
    label: &'static str,
    /// The CSS class, such as `primary` or `danger`, or an empty string.
    style: &'static str,
    /// The page that the button opens. Without one, it submits the form.
    href: Option<String>,
    forwards_input: bool,
    /// Why the button is disabled, if it is.
    disabled: Option<String>,
}

impl Button {
    pub const fn new(op: &'static str, label: &'static str, style: &'static str) -> Self {
        Self { op, label, style, href: None, forwards_input: false, disabled: None }
    }

    /// Makes the button a link to `{parent}/{op}`.
    pub fn page_of(self, parent: &str) -> Self {
        let href = format!("{parent}/{}", self.op);
        self.link_to(href)
    }

    pub fn link_to(self, href: String) -> Self {
        Self { href: Some(href), ..self }
    }

    /// Passes the fields of the enclosing form to the page that the button opens. They are posted, because a URL is too
    /// short for them, and the field `show` tells the server to change nothing.
    pub fn forward_input(self) -> Self {
        Self { forwards_input: true, ..self }
    }

    /// Disables the button if `condition` holds. A button that is already disabled keeps its earlier reason.
    pub fn disable_if(self, condition: bool, reason: &str) -> Self {
        if condition && self.is_enabled() { Self { disabled: Some(reason.to_owned()), ..self } } else { self }
    }

    /// Disables the button unless `user` has `permission`.
    pub fn require(self, user: &WhoAmI, permission: Permission) -> Self {
        match describe_denial(user, permission) {
            Some(denial) => self.disable_if(true, &denial),
            None => self,
        }
    }

    pub const fn is_enabled(&self) -> bool {
        self.disabled.is_none()
    }
}

/// Says why `user` cannot do what needs `permission`, or returns `None` if they can.
pub(super) fn describe_denial(user: &WhoAmI, permission: Permission) -> Option<String> {
    if user.grants.may(permission) {
        return None;
    }
    let task = match permission {
        Permission::Review => "approve or reject plans",
        Permission::Maintain => "begin or end maintenance",
        Permission::Administer => "manage members or tokens",
        _ => "propose or run plans",
    };
    let roles: Vec<&str> = user.grants.as_slice().iter().map(|grant| grant.role.as_str()).collect();
    let noun = if roles.len() == 1 { "role" } else { "roles" };
    Some(format!("The {} {noun} cannot {task}.", roles.join(" and ")))
}

/// A row of buttons, followed by the reasons why some are disabled.
#[derive(Template)]
#[template(path = "buttons.html")]
pub(super) struct Buttons {
    pub buttons: Vec<Button>,
}

impl HtmlSafe for Buttons {}

impl Buttons {
    fn reasons(&self) -> String {
        let mut reasons: Vec<_> = self.buttons.iter().filter_map(|button| button.disabled.as_deref()).collect();
        reasons.sort_unstable();
        reasons.dedup();
        reasons.join(" ")
    }
}
