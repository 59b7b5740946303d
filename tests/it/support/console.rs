//! Signs in to the web console as a browser does.

use reqwest::redirect::Policy;
use slotkeeper_test_support::http_client;

/// Returns the `Cookie` header of a new session, or `None` if the controller at `url` refuses `token`.
pub async fn sign_in_to_console(url: &str, token: &str) -> Option<String> {
    let request = http_client().redirect(Policy::none()).build().unwrap().post(format!("{url}/ui/sign-in"));
    let response = request.header("origin", url).body(format!("token={token}")).send().await.unwrap();
    let cookie = response.headers().get("set-cookie")?.to_str().unwrap();
    cookie.split(';').next().map(str::to_owned)
}
