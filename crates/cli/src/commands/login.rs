//! `slotkeeper login` and `slotkeeper logout`: sign a person in to a controller group with OIDC.
//!
//! 1. The command asks a controller for the URL of the identity provider's page, and opens it in a browser.
//! 2. The provider sends the browser to a loopback port of this process, as in RFC 8252. If the browser runs on another
//!    machine, the user pastes that URL instead.
//! 3. The command passes the URL's query to a controller, which redeems the code in it and returns a session.
//! 4. The command stores the session's secret for each endpoint, where later commands find it.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use clap::Args;
use slotkeeper_client::{ApiRequest, ClientError};
use slotkeeper_core::wire::{SignInBegin, SignInBegun, SignInFinish, TokenCreated, TokenResponse};
use url::Url;

use super::whoami;
use crate::api::Api;
use crate::error::{CliError, Exit};
use crate::settings::{Settings, sessions};
use crate::term::output::warn_line;

const BROWSER_TIMEOUT: Duration = Duration::from_secs(600);

const REQUEST_MAX_BYTES: u64 = 64 * 1024;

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

const RESPONSE: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncache-control: no-store\r\nconnection: close\r\n\r\n\
                        Close this page, and return to the terminal for the result.\n";

/// Shows the provider's page, and returns the query with which the provider sends the browser back.
///
/// The provider's response is the query of the URL to which the provider redirects the browser. It arrives at a
/// loopback port, or on stdin if the user pastes that URL. A thread waits for each, and both send to one channel.
pub fn wait_for_browser(page: &str, port: u16) -> Result<String, CliError> {
    let page = Url::parse(page).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let page =
        page.ok_or_else(|| CliError::error("the controller returned an invalid URL of the identity provider"))?;
    let (sender, receiver) = channel();
    match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
        Ok(listener) => accept_callbacks(listener, sender.clone()),
        Err(error) => {
            drop(writeln!(std::io::stderr(), "warning: cannot listen on port {port}, so paste the URL: {error}"));
        }
    }
    accept_pasted_urls(sender);
    // Even --quiet must show the page.
    let _ = writeln!(
        std::io::stderr(),
        "Sign in at:\n\n  {page}\n\nIf the browser runs on another machine, paste the URL at which it ends here."
    );
    open_browser(&page);
    let deadline = Instant::now() + BROWSER_TIMEOUT;
    let state = find_parameter(page.query().unwrap_or_default(), "state");
    while let Ok(query) = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        if is_response(&query, state.as_deref()) {
            return Ok(query);
        }
    }
    Err(CliError::Exit(Exit::Unavailable, "the browser did not return".to_owned()))
}

fn accept_callbacks(listener: TcpListener, sender: Sender<String>) {
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // Each connection gets a thread, because browsers open spare connections on which they send nothing.
            let sender = sender.clone();
            std::thread::spawn(move || serve_callback(&stream, &sender));
        }
    });
}

fn serve_callback(mut stream: &TcpStream, sender: &Sender<String>) {
    let lines = BufReader::new(stream.take(REQUEST_MAX_BYTES)).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let target = head.first().and_then(|line| line.split(' ').nth(1));
    if let Some(query) = target.and_then(|target| target.strip_prefix("/callback?")) {
        let _ = stream.write_all(RESPONSE.as_bytes());
        let _ = sender.send(query.to_owned());
    }
}

fn accept_pasted_urls(sender: Sender<String>) {
    std::thread::spawn(move || {
        let lines = std::io::stdin().lines().map_while(Result::ok);
        let mut queries = lines.filter_map(|line| Some(Url::parse(line.trim()).ok()?.query()?.to_owned()));
        queries.try_for_each(|query| sender.send(query))
    });
}

/// Opens `page` if there is a desktop. The user can always open it by hand, so errors are ignored.
fn open_browser(page: &Url) {
    let program = if cfg!(target_os = "macos") {
        "open"
    } else if ["DISPLAY", "WAYLAND_DISPLAY", "BROWSER"].iter().any(|name| std::env::var_os(name).is_some()) {
        "xdg-open"
    } else {
        return;
    };
    let mut command = Command::new(program);
    drop(command.arg(page.as_str()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn());
}

/// Returns whether `query` answers the sign-in that has the parameter `state`. An old tab or another web page can also
/// request the callback.
fn is_response(query: &str, state: Option<&str>) -> bool {
    find_parameter(query, "state").as_deref() == state
        && ["code", "error"].iter().any(|name| find_parameter(query, name).is_some())
}

fn find_parameter(query: &str, name: &str) -> Option<String> {
    url::form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}
