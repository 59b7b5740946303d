//! Turns a page of the console, or an error, into an HTTP response.

use std::io::Write as _;

use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{Html, IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use slotkeeper_core::wire::{Problem, WhoAmI};
use slotkeeper_render::html::{ErrorPage, Form, PageLayout, RenderedPage};

use super::{Console, header};

impl Console {
    /// Wraps `page` in the common frame. It shows no warning about a missing leader unless the caller changes that.
    pub(super) fn layout<'a>(
        &self,
        parts: &'a Parts,
        page: RenderedPage,
        user: Option<&'a WhoAmI>,
        form: &'a Form,
    ) -> PageLayout<'a> {
        PageLayout { page, path: parts.uri.path(), user, form, has_leader: true, now: self.app.controller.now().into() }
    }

    pub(super) fn error_page(&self, parts: &Parts, user: Option<&WhoAmI>, problem: &Problem) -> Response {
        let page = RenderedPage::new(&problem.title, &ErrorPage { problem });
        (status(problem), render(parts, &self.layout(parts, page, user, &Form::default()))).into_response()
    }
}

/// Returns the page as a response. If its form has an error, the response has the status of that error.
pub(super) fn render(parts: &Parts, layout: &PageLayout<'_>) -> Response {
    let status = layout.form.error.as_deref().map_or(StatusCode::OK, status);
    let page = layout.to_string();
    // Never compress the response to a POST. It can contain a new token's secret, which an attacker could infer from
    // the compressed size (the BREACH attack).
    if parts.method == Method::POST || !header(&parts.headers, "accept-encoding").contains("gzip") {
        return (status, Html(page)).into_response();
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let bytes = encoder.write_all(page.as_bytes()).and_then(|()| encoder.finish()).expect("writing to memory succeeds");
    (status, [("content-encoding", "gzip")], Html(bytes)).into_response()
}

fn status(problem: &Problem) -> StatusCode {
    StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}
