//! Path and query extractors. Unknown, duplicate or invalid query parameters return 400; invalid path segments return
//! 422.
//!
//! Any member of the Raft group answers reads from its own copy of the state, which can lag behind the leader's. A
//! handler that takes `Read` therefore first catches up as far as the request's `consistency` asks for. The functions
//! at the end of this file parse single parameters, for use with `deserialize_with`.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::str::FromStr;
use std::time::Duration;

use axum::extract::path::ErrorKind;
use axum::extract::rejection::PathRejection;
use axum::extract::{FromRequestParts, Path};
use axum::http::StatusCode;
use axum::http::request::Parts;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use slotkeeper_core::domain::{Version, is_plain_number, parse_duration};
use utoipa::IntoParams;

use crate::controller::Freshness;
use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::middleware::auth;
use crate::server::{App, Shared};

/// A query without parameters.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NoQuery {}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Consistency {
    /// Includes all writes committed before the request.
    #[default]
    Linearizable,
    /// Like `linearizable`, but uses the leader lease instead of a quorum check. Assumes bounded clock drift.
    Lease,
    /// Reads this member's state, which may be stale.
    Local,
}

impl Consistency {
    /// Waits until this member has caught up as far as the consistency level requires. Then checks the caller's token
    /// again, because the newly applied entries may have revoked it.
    ///
    /// `context` says who the caller is. It is optional only because it comes from the request's extensions. Without
    /// it, the token check fails with 401.
    pub async fn ensure(self, app: &App, context: Option<&Context>) -> Result<(), ApiError> {
        match self {
            Self::Linearizable => app.controller.catch_up(Freshness::ReadIndex).await?,
            Self::Lease => app.controller.catch_up(Freshness::Lease).await?,
            Self::Local => app.controller.ready()?,
        }
        auth::recheck_token(app, context)
    }
}

/// Query parameters of a read.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ReadQuery {
    /// Read consistency. Defaults to `linearizable`.
    #[serde(default)]
    #[param(inline)]
    pub consistency: Consistency,
}

/// Query parameters of a paginated list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ListQuery {
    /// Maximum entries per page. Defaults to 100.
    #[serde(default, deserialize_with = "number")]
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u16>,
    /// The `next` value of the previous page.
    pub cursor: Option<String>,
    /// Read consistency. Defaults to `linearizable`.
    #[serde(default)]
    #[param(inline)]
    pub consistency: Consistency,
}

/// A query with a `consistency` parameter.
pub trait HasConsistency {
    fn consistency(&self) -> Consistency;
}

impl HasConsistency for ReadQuery {
    fn consistency(&self) -> Consistency {
        self.consistency
    }
}

impl HasConsistency for ListQuery {
    fn consistency(&self) -> Consistency {
        self.consistency
    }
}

/// Extracts the query parameters, then waits until this member's state is as recent as their `consistency` requires.
#[derive(Debug)]
pub struct Read<Q = ReadQuery>(pub Q);

impl<Q: DeserializeOwned + HasConsistency + Send> FromRequestParts<Shared> for Read<Q> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &Shared) -> Result<Self, ApiError> {
        let query: Q = parse(parts.uri.query())?;
        query.consistency().ensure(app, parts.extensions.get()).await?;
        Ok(Self(query))
    }
}

/// Extracts the query parameters. Unlike `Read`, it does not wait for this member to catch up with the leader.
#[derive(Debug)]
pub struct Query<Q = NoQuery>(pub Q);

impl<Q: DeserializeOwned> FromRequestParts<Shared> for Query<Q> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &Shared) -> Result<Self, ApiError> {
        parse(parts.uri.query()).map(Self)
    }
}

/// Extracts the path parameters.
#[derive(Debug)]
pub struct PathParams<T>(pub T);

impl<T: DeserializeOwned + Send> FromRequestParts<Shared> for PathParams<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &Shared) -> Result<Self, ApiError> {
        match Path::<T>::from_request_parts(parts, app).await {
            Ok(Path(value)) => Ok(Self(value)),
            Err(PathRejection::FailedToDeserializePathParams(failure)) => Err(match failure.into_kind() {
                ErrorKind::InvalidUtf8InPathParam { key } => {
                    ApiError::malformed("a path segment is not UTF-8").field(key)
                }
                ErrorKind::ParseErrorAtKey { key, value, expected_type } => {
                    ApiError::invalid(key, &format!("{value:?} is not a {expected_type}"))
                }
                ErrorKind::DeserializeError { key, value: _, message } => ApiError::invalid(key, &message),
                ErrorKind::Message(message) => path_segment_error::<T>(parts, app, &message).await,
                other => ApiError::invalid("path", &other.to_string()),
            }),
            Err(_) => Err(ApiError::internal("route has no path parameters")),
        }
    }
}

/// Builds the 422 error for a path parameter that a custom deserializer rejected. axum does not report which parameter
/// failed, so this deserializes the path again to find its name.
async fn path_segment_error<T: DeserializeOwned + Send>(parts: &mut Parts, app: &Shared, message: &str) -> ApiError {
    let field = Path::<InvalidField<T>>::from_request_parts(parts, app).await.ok().and_then(|Path(field)| field.0);
    ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, "invalid-argument", message)
        .field(field.as_deref().unwrap_or("path"))
}

/// The name of the first field of `T` that fails to deserialize.
struct InvalidField<T>(Option<String>, PhantomData<T>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for InvalidField<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let error = serde_path_to_error::deserialize::<D, T>(deserializer).err();
        Ok(Self(error.and_then(|error| error.path().iter().next().map(ToString::to_string)), PhantomData))
    }
}

/// Parses a query string.
pub fn parse<Q: DeserializeOwned>(query: Option<&str>) -> Result<Q, ApiError> {
    let query = query.unwrap_or_default();
    serde_urlencoded::from_str(query).map_err(|error| {
        let name = find_invalid_parameter::<Q>(query).unwrap_or_else(|| "query".to_owned());
        let reason = error.to_string().replace("there are no fields", "this request takes no query parameters");
        ApiError::new(StatusCode::BAD_REQUEST, "malformed", format!("{name}: {reason}")).field(name)
    })
}

/// Finds the first parameter that fails to parse on its own, or else the first duplicate.
fn find_invalid_parameter<Q: DeserializeOwned>(query: &str) -> Option<String> {
    let pairs: Vec<(String, String)> = serde_urlencoded::from_str(query).ok()?;
    let is_invalid = |pair: &&(String, String)| {
        serde_urlencoded::to_string([pair]).is_ok_and(|text| serde_urlencoded::from_str::<Q>(&text).is_err())
    };
    let mut names = BTreeSet::new();
    let name = pairs.iter().find(is_invalid).or_else(|| pairs.iter().find(|(name, _)| !names.insert(name)));
    name.map(|(name, _)| name.chars().take(64).collect())
}

/// Parses the version of a cluster's topology, written as `GENERATION.EPOCH`, such as `1767225600.42`. The epoch counts
/// the changes that clients can see. The generation increases when the cluster is created or restored.
pub fn version<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Version>, D::Error> {
    let text = String::deserialize(deserializer)?;
    text.parse().map(Some).map_err(D::Error::custom)
}

/// Parses a duration such as `30s`.
pub fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    parse_duration(&String::deserialize(deserializer)?).map(Some).map_err(|invalid| D::Error::custom(invalid.reason))
}

/// Parses `true` or `false`. A parameter without a value, as in `?verbose`, is true.
pub fn flag<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    match String::deserialize(deserializer)?.as_str() {
        "" | "true" => Ok(true),
        "false" => Ok(false),
        other => Err(D::Error::custom(format!("invalid value {other:?}: expected true or false"))),
    }
}

/// Parses an integer without a sign or leading zeros.
pub fn number<'de, D: Deserializer<'de>, N: FromStr>(deserializer: D) -> Result<Option<N>, D::Error> {
    let text = String::deserialize(deserializer)?;
    parse_plain_number(&text).map(Some).ok_or_else(|| {
        let reason = if is_plain_number(&text) { "out of range" } else { "expected a plain decimal integer" };
        D::Error::custom(format!("invalid value {text:?}: {reason}"))
    })
}

/// Returns `None` if `text` has a sign or leading zeros, or is not a number that fits into `N`.
pub fn parse_plain_number<N: FromStr>(text: &str) -> Option<N> {
    if is_plain_number(text) { text.parse().ok() } else { None }
}
