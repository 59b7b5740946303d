//! Reads the form of a console request, and attaches errors to its fields.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use slotkeeper_core::wire::Problem;
use slotkeeper_render::addresses::Addresses;
use slotkeeper_render::html::Form;

use super::{PageRequest, Result, origin};
use crate::server::App;
use crate::server::error::ApiError;
use crate::server::extract;

const FORM_MAX_BYTES: usize = 64 * 1024;

/// Returns the fields of a submitted form together with the query parameters, which prefill the form.
pub(super) async fn read(app: &App, parts: &Parts, body: Body) -> Result<Form> {
    let mut form = Form::default();
    if parts.method == Method::POST {
        let bytes = extract::body::read(body, FORM_MAX_BYTES).await?;
        origin::check_origin(&parts.headers, &app.config)?;
        form.values = decode(&bytes)?;
    }
    let query = decode(parts.uri.query().unwrap_or_default().as_bytes())?;
    form.values.extend(query.into_iter().filter(|(name, _)| may_come_from_link(&parts.method, name)));
    Ok(form)
}

/// Returns whether the query may set the field `name`. An attacker can craft the link.
fn may_come_from_link(method: &Method, name: &str) -> bool {
    if method == Method::POST {
        // A link must not add hidden values to a submission. `next` is only the page to show after a sign-in.
        name == "next"
    } else {
        // A link must not tick the checkboxes that acknowledge warnings.
        !matches!(name, "ack" | "acks")
    }
}

pub(super) fn decode(bytes: &[u8]) -> Result<Vec<(String, String)>> {
    let pairs: Vec<(String, String)> =
        serde_urlencoded::from_bytes(bytes).map_err(|error| ApiError::malformed(format!("invalid form: {error}")))?;
    // Browsers send line breaks as CRLF, and the API rejects carriage returns.
    Ok(pairs.into_iter().map(|(name, value)| (name, value.replace("\r\n", "\n"))).collect())
}

pub(super) fn encode(name: &str, value: &str) -> String {
    serde_urlencoded::to_string([(name, value)]).expect("a pair of strings is a valid query")
}

impl PageRequest<'_> {
    /// Returns the value of `result`. On an error, returns `None` and stores the error in the form, so that the page
    /// shows it along with the user's input.
    pub(super) fn keep_error<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|problem| self.form.error = Some(problem)).ok()
    }

    /// Replaces the IDs in the form's error with the addresses of the cluster's nodes.
    pub(super) async fn name_nodes_in_error(&mut self, cluster: &str) {
        if let Some(error) = &mut self.form.error
            && let Ok(nodes) = self.rest.list(&format!("/v1/clusters/{cluster}/nodes")).await
        {
            error.detail = Addresses::of_nodes(&nodes).replace_ids(&error.detail);
        }
    }

    /// Maps the field path in an API error to a form field, so that the page can show the error there. For
    /// `add[0].zone`, it uses the form field `zone` if the user filled it in, and otherwise tries `add`.
    pub(super) fn locate_error(&self, mut problem: Box<Problem>) -> Box<Problem> {
        let path = problem.field.as_deref().unwrap_or_default();
        if let Some(field) = path.rsplit(['.', '[']).find(|part| self.form.text(part).is_some()) {
            problem.detail = problem.detail.replacen(&format!("{path}: "), &format!("{field}: "), 1);
            problem.field = Some(field.to_owned());
        }
        problem
    }

    /// Parses the form field `name`, or returns `None` if it is empty. `expected` describes valid values for the error
    /// message.
    pub(super) fn parse<T: std::str::FromStr>(&self, name: &str, expected: &str) -> Result<Option<T>> {
        let Some(text) = self.form.text(name) else { return Ok(None) };
        text.parse().map(Some).map_err(|_| invalid(name, text, expected))
    }
}

pub(super) fn invalid(field: &str, value: &str, expected: &str) -> Box<Problem> {
    ApiError::invalid(field, &format!("invalid value {value:?}: expected {expected}")).into()
}

/// Returns the error for a form that had no effect, although the API would not call that a failure.
pub(super) fn unchanged(detail: String) -> Box<Problem> {
    let status = StatusCode::CONFLICT.as_u16();
    Box::new(Problem { status, title: "Nothing was changed".to_owned(), detail, ..Problem::default() })
}
