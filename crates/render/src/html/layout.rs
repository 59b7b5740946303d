//! The layout that surrounds every page of the web console: the navigation bar and the breadcrumbs.
//!
//! A handler of the server renders its content into a [`RenderedPage`], and wraps that in the [`PageLayout`].

use askama::Template;
use slotkeeper_core::domain::Permission;
use slotkeeper_core::wire::{Timestamp, WhoAmI};

use super::Form;
use super::text::{ToHtml, Words};

/// The rendered content of a page.
pub struct RenderedPage {
    title: String,
    body: String,
    /// The label and path of each breadcrumb.
    parents: Vec<(String, String)>,
    live: bool,
}

impl RenderedPage {
    pub fn new(title: &str, body: &impl Template) -> Self {
        Self { title: title.to_owned(), body: body.to_string(), parents: Vec::new(), live: false }
    }

    /// Makes the browser keep the page up to date.
    #[must_use]
    pub fn live(self) -> Self {
        Self { live: true, ..self }
    }

    /// Sets the breadcrumb links, starting with the overview page. `names` is `[]`, `[cluster]` or `[cluster, plan]`.
    #[must_use]
    pub fn under(mut self, names: &[&str]) -> Self {
        let mut path = "/ui".to_owned();
        self.parents.push(("Overview".to_owned(), path.clone()));
        for (collection, name) in ["/clusters/", "/plans/"].into_iter().zip(names) {
            path.extend([collection, name]);
            self.parents.push(((*name).to_owned(), path.clone()));
        }
        self
    }
}

#[derive(Template)]
#[template(path = "layout.html")]
pub struct PageLayout<'a> {
    pub page: RenderedPage,
    pub path: &'a str,
    pub user: Option<&'a WhoAmI>,
    pub form: &'a Form,
    /// Whether the controller is in contact with a Raft leader. Without one, the page may show stale state.
    pub has_leader: bool,
    pub now: Timestamp,
}

impl PageLayout<'_> {
    /// Returns the navigation bar's entries as `(label, URL path, whether the current page belongs to it)`.
    fn sections(&self) -> Vec<(&'static str, &'static str, bool)> {
        let mut sections = vec![("Overview", "/ui"), ("Audit", "/ui/audit")];
        if self.user.is_some_and(|user| user.grants.scope(Permission::Administer).is_all()) {
            sections.push(("Admin", "/ui/admin"));
        }
        // Every path starts with `/ui`, so the last match is the most specific.
        let current = sections.iter().rposition(|(_, path)| self.path.starts_with(path));
        sections.into_iter().enumerate().map(|(index, (label, path))| (label, path, Some(index) == current)).collect()
    }
}
