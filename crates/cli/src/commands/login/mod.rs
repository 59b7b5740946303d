//! `slotkeeper login` and `slotkeeper logout`: sign a person in to a controller group with OIDC.
//!
//! 1. The command asks a controller for the URL of the identity provider's page, and opens it in a browser.
//! 2. The provider sends the browser to a loopback port of this process, as in RFC 8252. If the browser runs on another
//!    machine, the user pastes that URL instead.
//! 3. The command passes the URL's query to a controller, which redeems the code in it and returns a *session*, a token
//!    that expires.
//! 4. The command stores the session's secret for each endpoint, where later commands find it.

mod browser;

use std::collections::BTreeMap;

use clap::Args;
use slotkeeper_client::{ApiRequest, ClientError};
use slotkeeper_core::wire::{SignInBegin, SignInBegun, SignInFinish, TokenCreated, TokenResponse};

use self::browser::wait_for_browser;
use super::whoami;
use crate::api::Api;
use crate::error::{CliError, Exit};
use crate::settings::{Settings, sessions};
use crate::term::output::warn_line;

#[derive(Args, Clone, Debug)]
pub struct LoginArgs {
    /// Local port to which the identity provider sends the browser; the provider must allow it
    #[arg(long, default_value_t = 7375, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: u16,
}

pub fn login(args: &LoginArgs, settings: &Settings) -> Result<(), CliError> {
    let api = Api::open(&settings.with_token(None))?;
    let port = Some(args.port);
    let begun: SignInBegun = api.call(api.client.call(ApiRequest::post("/v1/oidc/begin", &SignInBegin { port })))?;
    let query = wait_for_browser(&begun.url, args.port)?;
    // The code can be redeemed only once, so one controller must get enough time.
    let request = ApiRequest::post("/v1/oidc/finish", &SignInFinish { port, attempt: begun.attempt, query });
    let session: TokenCreated = api.call(api.client.call(request.with_nodes_timeout()))?;
    let previous_sessions = list_sessions(settings);
    sessions::write(&settings.endpoints, &session.secret)?;
    // End the previous sessions now. Their secrets have just been overwritten, so `logout` could not do it.
    if let Err(CliError::Exit(_, message)) = previous_sessions.iter().try_for_each(end_session) {
        warn_line(&format!("warning: cannot end the previous session: {message}"));
    }
    if ["SLOTKEEPER_TOKEN", "SLOTKEEPER_TOKEN_FILE"].iter().any(|name| std::env::var_os(name).is_some()) {
        settings
            .output
            .note("warning: commands use the session only if SLOTKEEPER_TOKEN and SLOTKEEPER_TOKEN_FILE are unset");
    }
    let token = session.token;
    if !settings.output.is_human_readable() {
        return settings.output.json(&token);
    }
    let until = token.expires_at.map(|end| format!(" until {end}")).unwrap_or_default();
    settings.output.text(&format!("Signed in as {} ({}){until}.", token.principal, token.grants))
}

pub fn logout(settings: &Settings) -> Result<(), CliError> {
    let stored = list_sessions(settings);
    if stored.is_empty() {
        let fallback = describe_fallback_token(settings).map(|text| format!("; {text}")).unwrap_or_default();
        let message = format!("no session is stored for {}{fallback}", settings.endpoints.join(", "));
        return Err(CliError::Exit(Exit::NotFound, message));
    }
    for session in &stored {
        end_session(session)?;
        sessions::remove(&session.endpoints)?;
    }
    settings.output.note("Signed out.");
    // Even --quiet must not hide that commands now act as someone else, often as an admin.
    if let Some(fallback) = describe_fallback_token(settings) {
        warn_line(&format!("warning: {fallback}"));
    }
    Ok(())
}

/// Returns settings for each stored session, with its secret and only the endpoints that may receive it.
fn list_sessions(settings: &Settings) -> Vec<Settings> {
    let mut endpoints_by_secret: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for endpoint in &settings.endpoints {
        if let Some(secret) = sessions::read(std::slice::from_ref(endpoint)) {
            endpoints_by_secret.entry(secret).or_default().push(endpoint.clone());
        }
    }
    let to_settings = |(secret, endpoints): (String, _)| {
        let mut session = settings.with_token(Some(secret.into()));
        session.endpoints = endpoints;
        session
    };
    endpoints_by_secret.into_iter().map(to_settings).collect()
}

fn end_session(session: &Settings) -> Result<(), CliError> {
    let api = Api::open(session)?;
    let request = api.client.call::<TokenResponse>(ApiRequest::delete("/v1/sessions/current"));
    match api.try_while("signing out", request) {
        Ok(_) => Ok(()),
        // The session has already ended.
        Err(ClientError::Problem(problem)) if problem.status == 401 => Ok(()),
        Err(error) => Err(CliError::from(error).context("the session may still be valid")),
    }
}

/// Says as whom commands act without a session. Returns `None` if they have no valid token.
fn describe_fallback_token(settings: &Settings) -> Option<String> {
    let source = settings.token_without_session.as_ref()?;
    let api = source.read().and_then(|token| Api::open(&settings.with_token(Some(token))));
    let Ok(api) = api else { return Some(format!("commands use the token in {source}, which cannot be read")) };
    match api.try_while("checking the remaining token", api.client.whoami()) {
        Ok(caller) => Some(format!("commands act as {} with the token in {source}", whoami::describe(&caller))),
        Err(ClientError::Problem(problem)) if problem.status == 401 => None,
        Err(error) => Some(format!("commands use the token in {source}, whose holder is unknown: {error}")),
    }
}
