//! Sessions, and how the review counts people and their tokens.

use std::time::Duration;

use futures::future::join_all;
use slotkeeper_core::domain::{Grants, Person, PlanState};

use super::*;
use crate::controller::SessionKind;

const LIFETIME: Duration = Duration::from_secs(60);

fn person(issuer: &str, subject: &str, name: &str) -> Credential {
    let [issuer, subject, name] = [issuer, subject, name].map(str::to_owned);
    let person = Arc::new(Person { name, email: None, issuer, subject });
    Credential::Person { person, grants: Grants::one(Role::Admin, ClusterScope::ALL) }
}

async fn sign_in_as(fixture: &Fixture, subject: &str, name: &str) -> Caller {
    fixture.caller_with(&sign_in(fixture, person("https://a", subject, name)).await.unwrap().1)
}

async fn create_token(fixture: &Fixture, creator: &Caller, name: &str) -> Caller {
    let created = fixture.controller.tokens().create(creator, id(name), Role::Admin, ClusterScope::ALL, None).await;
    fixture.caller_with(&created.unwrap().1)
}

async fn set_policy(fixture: &Fixture, approvals: u8, tokens_may_approve: bool) {
    let policy =
        Policy { approvals, tokens_may_approve, author_may_approve: false, ..fixture.cluster().policy.clone() };
    fixture
        .submit(Op::ConfigureCluster { name: main(), if_match: None, driver: None, policy: Some(policy) })
        .await
        .unwrap();
}

async fn propose(fixture: &Fixture, author: &Caller) -> Arc<PlanRecord> {
    let changed = fixture.controller.requests().plan(author, &main(), &ask_for(&[add("b", 7100)]), false).await;
    changed.unwrap().plan.unwrap()
}

/// Returns the code of the refusal, if any.
async fn approve(fixture: &Fixture, approver: &Caller, record: &PlanRecord) -> Option<&'static str> {
    let op = Op::Approve { cluster: main(), plan: record.plan.id.clone(), digest: record.digest, acks: [].into() };
    match fixture.controller.submit(approver, op).await {
        Ok(_) => None,
        Err(ControlError::Rejected(rejection)) => Some(rejection.code()),
        Err(error) => panic!("{error}"),
    }
}

async fn sign_in(fixture: &Fixture, credential: Credential) -> Result<(Token, String), ControlError> {
    fixture.controller.tokens().sign_in(credential, SessionKind::Api, Source::default(), LIFETIME).await
}

fn is_valid(fixture: &Fixture, secret: &str) -> bool {
    fixture.controller.tokens().authenticate(&Bearer::read(secret).unwrap()).is_some()
}

#[tokio::test]
async fn review_counts_a_person_once_with_all_names_and_tokens() {
    let fixture = Fixture::of(DriverKind::Manual, &[("a", "0-16383")]).await;
    set_policy(&fixture, 2, true).await;
    let olga = sign_in_as(&fixture, "1", "olga").await;
    let renamed = sign_in_as(&fixture, "1", "ravi").await;
    let namesake = sign_in_as(&fixture, "2", "olga").await;
    let own = create_token(&fixture, &olga, "own").await;
    let laundered = create_token(&fixture, &own, "laundered").await;
    let of_namesake = create_token(&fixture, &namesake, "other").await;
    let program = create_token(&fixture, &admin(), "olga").await;
    let record = propose(&fixture, &olga).await;
    for (approver, expected) in [
        (&renamed, Some("self-approval")),
        (&own, Some("approval-refused")),
        (&laundered, Some("approval-refused")),
        (&of_namesake, None),
        (&namesake, Some("approval-refused")),
        (&program, None),
    ] {
        assert_eq!(approve(&fixture, approver, &record).await, expected, "{approver:?}");
    }
    let approved = &fixture.cluster().plans[&record.plan.id];
    assert_eq!(approved.state(), PlanState::Approved);
    let creators: Vec<_> = approved.approvals.iter().map(|approval| approval.by.creator()).collect();
    assert_eq!(creators, [Some(&namesake.actor.principal), Some(&admin().actor.principal)]);
}

#[tokio::test]
async fn creator_of_a_token_cannot_approve_its_plan() {
    let fixture = Fixture::of(DriverKind::Manual, &[("a", "0-16383")]).await;
    set_policy(&fixture, 1, true).await;
    let olga = sign_in_as(&fixture, "1", "olga").await;
    let record = propose(&fixture, &create_token(&fixture, &olga, "deploy").await).await;
    assert_eq!(approve(&fixture, &olga, &record).await, Some("approval-refused"));
    assert_eq!(approve(&fixture, &sign_in_as(&fixture, "2", "deploy").await, &record).await, None);
}

#[tokio::test]
async fn policy_for_people_voids_and_refuses_the_approvals_of_tokens() {
    let fixture = Fixture::of(DriverKind::Manual, &[("a", "0-16383")]).await;
    set_policy(&fixture, 1, true).await;
    let bot = create_token(&fixture, &Caller::system("test"), "bot").await;
    let credential = Credential::Token(bot.actor.token.clone().unwrap());
    let session_of_bot = fixture.caller_with(&sign_in(&fixture, credential).await.unwrap().1);
    let old = propose(&fixture, &admin()).await;
    assert_eq!(approve(&fixture, &bot, &old).await, None);

    set_policy(&fixture, 1, false).await;
    let start = fixture.controller.rollouts().start(&admin(), &main(), &old.plan.id).await;
    assert!(matches!(start, Err(ControlError::Rejected(Rejection::PlanStale { .. }))), "{start:?}");
    let new = fixture.refresh(&old.plan.id).await;
    assert_eq!((new.state(), new.approvals.len()), (PlanState::Proposed, 0));
    for token in [&bot, &session_of_bot] {
        assert_eq!(approve(&fixture, token, &new).await, Some("approval-refused"));
    }
    assert_eq!(approve(&fixture, &sign_in_as(&fixture, "1", "olga").await, &new).await, None);
    fixture.controller.rollouts().start(&admin(), &main(), &new.plan.id).await.unwrap();
}

#[tokio::test]
async fn session_ends_by_expiry_by_sign_out_and_with_its_token() {
    let fixture = Fixture::empty();
    let controller = &fixture.controller;
    let (receipt, token) = controller
        .tokens()
        .create(&admin(), "root".parse().unwrap(), Role::Admin, ClusterScope::ALL, None)
        .await
        .unwrap();
    let id = receipt.token.unwrap();
    let (_, expiring) = sign_in(&fixture, Credential::Token(id.clone())).await.unwrap();
    fixture.advance_ms(59_999);
    let (session, ended) = sign_in(&fixture, Credential::Token(id.clone())).await.unwrap();
    let (_, revoked) = sign_in(&fixture, Credential::Token(id.clone())).await.unwrap();
    assert!(is_valid(&fixture, &expiring));
    sign_in(&fixture, Credential::Token(session.id.clone())).await.expect_err("a session cannot extend itself");
    controller.tokens().sign_out(&id, Source::default()).await.expect_err("a token is not a session");

    fixture.advance_ms(1);
    controller.tokens().sign_out(&session.id, Source::default()).await.unwrap();
    assert_eq!(
        [&expiring, &ended, &revoked, &token].map(|secret| is_valid(&fixture, secret)),
        [false, false, true, true]
    );
    let last = fixture.submit(Op::RevokeToken { id: id.clone(), may_be_last: false }).await;
    assert!(matches!(last, Err(ControlError::Rejected(Rejection::LastAdminToken { .. }))), "{last:?}");
    fixture.submit(Op::RevokeToken { id, may_be_last: true }).await.unwrap();
    assert!(!is_valid(&fixture, &revoked));
}

#[tokio::test]
async fn revoking_a_session_ends_those_of_the_same_person() {
    let fixture = Fixture::empty();
    let (session, _) = sign_in(&fixture, person("https://a", "1", "olga")).await.unwrap();
    let (_, second) = sign_in(&fixture, person("https://a", "1", "renamed")).await.unwrap();
    let (_, other) = sign_in(&fixture, person("https://a", "2", "olga")).await.unwrap();
    fixture.submit(Op::RevokeToken { id: session.id, may_be_last: false }).await.unwrap();
    assert_eq!([is_valid(&fixture, &second), is_valid(&fixture, &other)], [false, true]);
}

#[tokio::test]
async fn flood_of_sign_ins_is_bounded_and_affects_no_other_account() {
    let fixture = Fixture::empty();
    let (_, other) = sign_in(&fixture, person("https://a", "1", "olga")).await.unwrap();
    let flood = || person("https://a", "2", "mallory");
    let entries = fixture.group.log().len();
    let results = join_all((0..300).map(|_| sign_in(&fixture, flood()))).await;
    assert_eq!(results.iter().flatten().count(), 100);
    assert_eq!(fixture.group.log().len() - entries, 100);
    assert_eq!(fixture.controller.tokens().list().len(), 16 + 1);
    assert!(is_valid(&fixture, &other));
    fixture.advance_ms(24 * 3600 * 1000);
    sign_in(&fixture, flood()).await.unwrap();
    assert_eq!(fixture.controller.read(|state| state.tokens.len()), 1, "expired sessions are removed");
}

#[tokio::test]
async fn scheduled_start_outlasts_a_sign_out_but_not_a_revocation() {
    for is_revoked in [false, true] {
        let fixture = Fixture::of(DriverKind::Manual, &[("a", "0-16383")]).await;
        let record = fixture.change(vec![add("b", 7100)], balance()).await.unwrap().plan.unwrap();
        let plan = record.plan.id.clone();
        let (session, secret) = sign_in(&fixture, person("https://a", "1", "olga")).await.unwrap();
        let caller = fixture.caller_with(&secret);
        let schedule = Op::ScheduleStart { cluster: main(), plan: plan.clone(), failure: None };
        fixture.controller.submit(&caller, schedule).await.unwrap();
        fixture.controller.submit(&Caller::system("sessions"), Op::SignOut { id: session.id }).await.unwrap();
        if is_revoked {
            let (later, _) = sign_in(&fixture, person("https://a", "1", "olga")).await.unwrap();
            fixture.submit(Op::RevokeToken { id: later.id, may_be_last: false }).await.unwrap();
        }
        let approval = Op::Approve { cluster: main(), plan: plan.clone(), digest: record.digest, acks: [].into() };
        fixture.submit(approval).await.unwrap();
        assert_eq!(fixture.cluster().plans[&plan].refusal().is_some(), is_revoked);
        assert_eq!(fixture.controller.rollouts().start(&caller, &main(), &plan).await.is_err(), is_revoked);
    }
}
