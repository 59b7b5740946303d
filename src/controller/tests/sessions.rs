//! Sessions, and the names of people.

use std::time::Duration;

use futures::future::join_all;

use super::*;

const LIFETIME: Duration = Duration::from_secs(60);

fn person(issuer: &str, subject: &str, name: &str) -> Credential {
    let (issuer, subject) = (issuer.to_owned(), subject.to_owned());
    Credential::Person {
        issuer,
        subject,
        name: name.parse().unwrap(),
        role: Role::Engineer,
        clusters: ClusterScope::ALL,
    }
}

async fn sign_in(fixture: &Fixture, credential: Credential) -> Result<(Token, String), ControlError> {
    fixture.controller.sign_in(credential, Source::default(), LIFETIME).await
}

fn is_valid(fixture: &Fixture, secret: &str) -> bool {
    fixture.controller.authenticate(&Bearer::read(secret).unwrap()).is_some()
}

#[tokio::test]
async fn name_follows_the_issuer_and_subject_instead_of_the_user_name() {
    let fixture = Fixture::empty();
    let token_name = "Dana".parse().unwrap();
    fixture.controller.create_token(&admin(), token_name, Role::Operator, ClusterScope::ALL, None).await.unwrap();
    for (issuer, subject, user_name, expected) in [
        ("https://a", "0", "dana", "Dana"),
        ("https://a", "1", "olga", "olga"),
        ("https://a", "1", "renamed", "olga"),
        ("https://a", "2", "olga", "olga-2"),
        ("https://b", "1", "olga", "olga-3"),
        ("https://a", "3", "olga-2", "olga-2-2"),
    ] {
        fixture.advance_ms(30 * 24 * 3600 * 1000);
        let (session, _) = sign_in(&fixture, person(issuer, subject, user_name)).await.unwrap();
        assert_eq!(session.name.as_str(), expected);
    }
}

#[tokio::test]
async fn session_ends_by_expiry_by_sign_out_and_with_its_token() {
    let fixture = Fixture::empty();
    let controller = &fixture.controller;
    let (receipt, token) =
        controller.create_token(&admin(), "root".parse().unwrap(), Role::Admin, ClusterScope::ALL, None).await.unwrap();
    let id = receipt.token.unwrap();
    let (_, expiring) = sign_in(&fixture, Credential::Token(id.clone())).await.unwrap();
    fixture.advance_ms(59_999);
    let (session, ended) = sign_in(&fixture, Credential::Token(id.clone())).await.unwrap();
    let (_, revoked) = sign_in(&fixture, Credential::Token(id.clone())).await.unwrap();
    assert!(is_valid(&fixture, &expiring));
    sign_in(&fixture, Credential::Token(session.id.clone())).await.expect_err("a session cannot extend itself");
    controller.sign_out(&id, Source::default()).await.expect_err("a token is not a session");

    fixture.advance_ms(1);
    controller.sign_out(&session.id, Source::default()).await.unwrap();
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
async fn revoking_a_session_ends_those_of_the_same_person_and_keeps_the_name() {
    let fixture = Fixture::empty();
    let (session, _) = sign_in(&fixture, person("https://a", "1", "olga")).await.unwrap();
    let (_, second) = sign_in(&fixture, person("https://a", "1", "olga")).await.unwrap();
    let (_, other) = sign_in(&fixture, person("https://a", "2", "ravi")).await.unwrap();
    fixture.submit(Op::RevokeToken { id: session.id, may_be_last: false }).await.unwrap();
    assert_eq!([is_valid(&fixture, &second), is_valid(&fixture, &other)], [false, true]);
    assert_eq!(sign_in(&fixture, person("https://a", "1", "renamed")).await.unwrap().0.name.as_str(), "olga");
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
    assert_eq!(fixture.controller.tokens().len(), 16 + 1);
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
        let (session, _) = sign_in(&fixture, person("https://a", "1", "olga")).await.unwrap();
        let principal = Principal { name: session.name, role: session.role, token: Some(session.id.clone()) };
        let caller = Caller { principal, ..admin() };
        let schedule = Op::ScheduleStart { cluster: main(), plan: plan.clone(), failure: None };
        fixture.controller.submit(&caller, schedule).await.unwrap();
        fixture.controller.submit(&Caller::system("sessions"), Op::SignOut { id: session.id }).await.unwrap();
        if is_revoked {
            let (later, _) = sign_in(&fixture, person("https://a", "1", "olga")).await.unwrap();
            fixture.submit(Op::RevokeToken { id: later.id, may_be_last: false }).await.unwrap();
        }
        let approval = Op::Approve { cluster: main(), plan: plan.clone(), digest: record.digest, acks: [].into() };
        fixture.submit(approval).await.unwrap();
        assert_eq!(fixture.cluster().plans[&plan].start_failure.is_some(), is_revoked);
        assert_eq!(fixture.controller.start(&caller, &main(), &plan).await.is_err(), is_revoked);
    }
}
