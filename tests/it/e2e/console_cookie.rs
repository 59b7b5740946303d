//! Browsers send the console's cookie to every port of a host, so it must give nothing that outlasts its session.

use super::*;
use crate::support::console::sign_in_to_console;
use crate::support::harness::{Group, TIMEOUT};

/// Asserts that the API refuses `cookie` in every form that its holder can derive.
async fn assert_is_no_bearer_token(url: &str, cookie: &str) {
    let value = cookie.split_once('=').unwrap().1;
    let (start, secret) = value.rsplit_once('_').unwrap_or(("first", value));
    let id = start.trim_start_matches("console_");
    for token in [value.to_owned(), format!("sk_{id}_{secret}"), format!("sk_{id}_console_{secret}")] {
        let request = http_client().build().unwrap().get(format!("{url}/v1/whoami"));
        let status = request.bearer_auth(&token).header("cookie", cookie).send().await.unwrap().status();
        // Without a leader, a member cannot know that an unknown ID is invalid.
        assert!([401, 503].contains(&status.as_u16()), "{token}: {status}");
        assert_eq!(sign_in_to_console(url, &token).await, None, "{token}");
    }
}

/// Submits the form that creates an admin token, and returns the status and the page.
async fn create_token(url: &str, cookie: &str, entered_token: &str) -> (u16, String) {
    let request = http_client().build().unwrap().post(format!("{url}/ui/admin"));
    let request = request.header("origin", url).header("cookie", cookie);
    let response = request.body(format!("name=other&role=admin&token={entered_token}")).send().await.unwrap();
    (response.status().as_u16(), response.text().await.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn cookie_is_no_bearer_token_and_creates_none() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), [0, 1, 2]).await;
    let member = &group.members[0];
    let cookie = sign_in_to_console(&group.members[1].url, &member.token).await.unwrap();
    let page = member.request_with(Method::GET, "/ui/admin", None, &[("cookie", &cookie)]).await.unwrap();
    assert!(page.expect(200).as_str().unwrap().contains("New token"));
    assert_is_no_bearer_token(&member.url, &cookie).await;

    let count_tokens = async || member.get("/v1/tokens").await.expect(200)["items"].as_array().unwrap().len();
    let before = count_tokens().await;
    let value = cookie.split_once('=').unwrap().1;
    assert_eq!(create_token(&member.url, &cookie, "").await.0, 403);
    let (status, page) = create_token(&member.url, &cookie, value).await;
    assert!(status == 401 && !page.contains(value), "{status}: {page}");
    assert_eq!(count_tokens().await, before);
    let (status, page) = create_token(&member.url, &cookie, &member.token).await;
    assert!(status == 200 && !page.contains(&member.token), "{status}: {page}");
    assert_eq!(count_tokens().await, before + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn session_without_a_leader_gives_nothing_that_outlasts_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(dir.path(), [0, 1, 2]).await;
    let (url, token) = (group.members[0].url.clone(), group.members[0].token.clone());
    group.members[1..].iter_mut().for_each(Member::kill_9);
    let cookie = eventually("a sign-in", || sign_in_to_console(&url, &token)).await;
    assert!(group.members[0].log_text().contains("signed in to this member only"));
    group.members[1..].iter_mut().for_each(Member::start);
    let client = http_client().build().unwrap();
    let mut stream = eventually("the event stream", || async {
        let is_ready = group.members[0].get("/v1/members").await.status == 200;
        let response = client.get(format!("{url}/ui/events")).header("cookie", &cookie).send().await.unwrap();
        (is_ready && response.status() == 200).then_some(response)
    })
    .await;
    assert_is_no_bearer_token(&url, &cookie).await;
    assert_eq!(create_token(&url, &cookie, "").await.0, 403);

    let sign_out = client.post(format!("{url}/ui/sign-out")).header("origin", &url).header("cookie", &cookie);
    sign_out.send().await.unwrap();
    let end = async { while stream.chunk().await.unwrap().is_some() {} };
    tokio::time::timeout(TIMEOUT, end).await.expect("the stream ends with the session");
}
