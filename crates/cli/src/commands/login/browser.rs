//! Sends the user's browser to the identity provider, and receives the provider's response.
//!
//! The response is the query of the URL to which the provider redirects the browser. It arrives at a loopback port, or
//! on stdin if the user pastes that URL. A thread waits for each, and both send to one channel.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use url::Url;

use crate::error::{CliError, Exit};

const BROWSER_TIMEOUT: Duration = Duration::from_secs(600);
const REQUEST_MAX_BYTES: u64 = 64 * 1024;
const RESPONSE: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncache-control: no-store\r\nconnection: close\r\n\r\n\
                        Close this page, and return to the terminal for the result.\n";

/// Shows the provider's page, and returns the query with which the provider sends the browser back.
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
