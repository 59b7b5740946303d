//! Extracts the address that a request came from, for the records of sign-ins and refusals.
//!
//! Behind a proxy, the connection's address is the proxy's. The last address in `X-Forwarded-For` is therefore recorded
//! too. Without a proxy, a client can forge that header. It is thus only recorded beside the connection's address, and
//! must never decide about access.

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap};

use crate::controller::Source;
use crate::server::conn::context::Context;

pub const FORWARDED_FOR: &str = "x-forwarded-for";

pub struct RequestSource(pub Source);

impl RequestSource {
    pub fn read(extensions: &Extensions, headers: &HeaderMap) -> Source {
        let connection = extensions.get::<Context>().and_then(|context| context.connection.as_ref());
        // The nearest proxy appends the address of its own client last. That client chooses the earlier ones.
        let forwarded = headers.get_all(FORWARDED_FOR).iter().next_back();
        Source {
            address: connection.map(|connection| connection.remote.ip().to_canonical()),
            forwarded_for: forwarded.and_then(|value| value.to_str().ok()?.rsplit(',').next()?.trim().parse().ok()),
        }
    }
}

impl<S: Sync> FromRequestParts<S> for RequestSource {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self(Self::read(&parts.extensions, &parts.headers)))
    }
}
