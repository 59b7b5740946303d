//! The console's admin pages, for the members of the Raft group and for API tokens.
//!
//! `show` lists both, and has the form that creates a token. `confirm` asks before an operation on one of them, such as
//! `/ui/admin/tokens/{id}/revoke`, and passes the submitted form to the REST API.
//!
//! `keep_error` stores an API error in the form and returns `None`. The page is then rendered again with that error.

use axum::http::Method;
use serde_json::json;
use slotkeeper_core::domain::{Permission, hex, parse_duration};
use slotkeeper_core::wire::{self, MemberView, Timestamp, TokenCreated, TokenView};
use slotkeeper_render::html::{Admin, Confirm, RenderedPage};

use super::{PageRequest, Reply, Rest, Result, encode, invalid, not_found, unchanged};

const PATH: &str = "/ui/admin";

pub async fn show(request: &mut PageRequest<'_>) -> Result<Reply> {
    // Read first: a failure after the creation of a token would lose its secret.
    let mut tokens: Vec<TokenView> = request.rest.list("/v1/tokens").await?;
    let members = request.rest.get::<wire::Page<_>>("/v1/members").await?.items;
    let mut created = None;
    if request.is_post {
        let result = create_token(request).await;
        created = request.keep_error(result);
    }
    // Show the new token's secret above an empty form.
    if let Some(created) = &created {
        tokens.push(created.token.clone());
        request.form.values.clear();
    }
    // The response must never contain the token that the user has entered.
    request.form.values.retain(|(name, _)| name != "token");
    tokens.sort_by_cached_key(|token| token.principal.to_string());
    let has_session = request.user.token.is_some();
    let key = hex(&rand::random::<[u8; 16]>());
    let page = Admin { form: &request.form, members, tokens, created, has_session, key };
    Ok(Reply::Page(RenderedPage::new("Admin", &page).live()))
}

async fn create_token(request: &PageRequest<'_>) -> Result<TokenCreated> {
    let form = &request.form;
    let mut body = json!({"name": form.get("name").trim(), "role": form.get("role")});
    if form.text("clusters").is_some() {
        body["clusters"] = form.list("clusters").into();
    }
    if let Some(text) = form.text("lifetime") {
        let ms = parse_duration(text).ok().and_then(|lifetime| u64::try_from(lifetime.as_millis()).ok());
        let ms = ms.filter(|ms| *ms > 0).ok_or_else(|| invalid("lifetime", text, "a duration such as 12h or 30d"))?;
        body["expires_at"] = json!(Timestamp(request.console.app.controller.now().plus_ms(ms)));
    }
    // The API refuses this request to a cookie, so the form asks for a token.
    let rest = form.text("token").map_or_else(|| request.rest.clone(), |token| request.rest.with_token(token));
    rest.with_idempotency_key(form.text("key")).post("/v1/tokens", body).await.map_err(|mut problem| {
        // A repetition has a later expiry, so the API takes it for another request.
        if problem.code == "idempotency-mismatch" {
            return unchanged("this form has already created a token, whose secret cannot be shown again".to_owned());
        }
        if matches!(problem.status, 401 | 403) {
            problem.field = Some("token".to_owned());
        }
        // `locate_error` finds the form field at which the page shows the error.
        request.locate_error(problem)
    })
}

/// Shows the confirmation page for `op`, or performs it on a POST. `collection` is `tokens` or `members`.
pub async fn confirm(request: &mut PageRequest<'_>, collection: &str, id: &str, op: &str) -> Result<Reply> {
    let (action, effect) = match (collection, op) {
        ("tokens", "revoke") => {
            ("Revoke token", "It stops working at once and permanently, and all sessions of its holder end.")
        }
        ("members", "remove") => ("Remove member", "The member stops and cannot rejoin with its data directory."),
        ("members", "promote") => ("Promote member", "The learner becomes a voter and counts towards the quorum."),
        ("members", "transfer-leadership") => ("Make leader", "Writes pause briefly while the leader changes."),
        _ => return Err(not_found()),
    };
    let destructive = matches!(op, "revoke" | "remove");
    if request.is_post {
        let path = format!("/v1/{collection}/{id}");
        let reason = request.form.text("reason");
        let result = if destructive {
            let query = reason.map(|reason| encode("reason", reason)).unwrap_or_default();
            request.rest.send(Method::DELETE, &format!("{path}?{query}"), None).await
        } else {
            request.rest.send(Method::POST, &format!("{path}/{op}"), Some(json!({"reason": reason}))).await
        };
        if request.keep_error(result).is_some() {
            return Ok(Reply::Redirect(PATH.to_owned()));
        }
    }
    let subject = if collection == "tokens" {
        describe_token(&request.rest, id).await?
    } else {
        describe_member(&request.rest, id).await?
    };
    let page = Confirm {
        user: &request.user,
        permission: Permission::Administer,
        review: None,
        form: &request.form,
        action,
        subject,
        effect,
        destructive,
        acks: Vec::new(),
        cause: None,
        back: PATH,
    };
    Ok(Reply::Page(RenderedPage::new(action, &page)))
}

async fn describe_token(rest: &Rest, id: &str) -> Result<String> {
    let tokens: Vec<TokenView> = rest.list("/v1/tokens").await?;
    let token = tokens.iter().find(|token| token.id.as_str() == id).ok_or_else(not_found)?;
    let kind = if token.is_session { "session" } else { "token" };
    Ok(format!("The {kind} {id} of {} ({})", token.principal, token.grants))
}

async fn describe_member(rest: &Rest, id: &str) -> Result<String> {
    let members: wire::Page<MemberView> = rest.get("/v1/members").await?;
    let member = members.items.iter().find(|member| member.id.to_string() == id).ok_or_else(not_found)?;
    Ok(format!("Member {id} at {}", member.peer_address))
}
