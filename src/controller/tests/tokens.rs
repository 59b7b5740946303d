//! Bearer tokens and bootstrap.

use std::sync::Mutex;
use std::time::Duration;

use futures::future::join_all;
use slotkeeper_core::domain::PrincipalName;
use tokio::time;

use super::*;
use crate::state::fixture::command;

fn authenticate(controller: &Controller, text: &str) -> Option<AuthenticatedCaller> {
    controller.tokens().authenticate(&Bearer::read(text)?)
}

#[tokio::test]
async fn a_token_works_until_it_expires_or_is_revoked() {
    let fixture = Fixture::empty();
    let (controller, name) = (&fixture.controller, PrincipalName::new("ops-1").unwrap());
    let end = Instant(START_MS + 1000);
    let (_, short) =
        controller.tokens().create(&admin(), name.clone(), Role::Operator, ClusterScope::ALL, Some(end)).await.unwrap();
    let (receipt, long) =
        controller.tokens().create(&admin(), name.clone(), Role::Viewer, ClusterScope::ALL, None).await.unwrap();
    let known = authenticate(controller, &short).unwrap();
    assert_eq!([known.principal.to_string(), known.grants.to_string()], ["ops-1", "operator"]);
    assert_eq!(authenticate(controller, &long).unwrap().token, receipt.token);
    fixture.advance_ms(1000);
    assert_eq!(authenticate(controller, &short), None, "expired");
    fixture.submit(Op::RevokeToken { id: receipt.token.unwrap(), may_be_last: false }).await.unwrap();
    assert_eq!(authenticate(controller, &long), None, "revoked");
}

#[tokio::test]
async fn malformed_or_altered_token_is_rejected() {
    let fixture = Fixture::empty();
    let name = PrincipalName::new("ops-1").unwrap();
    let (_, bearer) =
        fixture.controller.tokens().create(&admin(), name, Role::Admin, ClusterScope::ALL, None).await.unwrap();
    let (head, secret) = bearer.rsplit_once('_').unwrap();
    assert_eq!(secret.len(), 64, "256 bits as hex");
    let stored = fixture.controller.tokens().list().remove(0).secret_sha256;
    assert_ne!(stored, secret);
    for wrong in [
        "",
        "sk_",
        "sk__",
        head,
        secret,
        &bearer[..bearer.len() - 1],
        &format!("{bearer}0"),
        &format!("{head}_{}", secret.to_uppercase()),
        &format!("{head}_{stored}"),
        &format!("{head}_"),
        &format!("sk_unknown_{secret}"),
        &format!(" {bearer}"),
    ] {
        assert_eq!(authenticate(&fixture.controller, wrong), None, "{wrong:?}");
    }
    assert!(authenticate(&fixture.controller, &bearer).is_some());
    let log = format!("{:?}{}", fixture.group.log(), fixture.controller.storage().state_hash().1);
    assert!(!log.contains(secret), "the secret is nowhere in the log");
}

#[tokio::test]
async fn a_secret_is_not_shown_again() {
    let fixture = Fixture::empty();
    let idempotency = Some(Idempotency { key: "k".to_owned(), request: "r".to_owned() });
    let caller = Caller { idempotency, ..admin() };
    let create = || fixture.controller.tokens().create(&caller, id("ops"), Role::Viewer, ClusterScope::ALL, None);
    create().await.unwrap();
    let again = create().await.unwrap_err();
    assert!(matches!(again, ControlError::Rejected(Rejection::Conflict { .. })), "{again}");
    assert_eq!(fixture.controller.tokens().list().len(), 1);
}

/// Returns a caller whose token is revoked by a committed command that this member has not applied yet.
fn revoked_caller(fixture: &Fixture, bearer: &str) -> Caller {
    let caller = fixture.caller_with(bearer);
    let revoke = Op::RevokeToken { id: caller.actor.token.clone().unwrap(), may_be_last: true };
    fixture.group.commit_without_applying(command(0, revoke));
    caller
}

/// `InMemoryGroup` fails every membership change with `Conflict`. Getting `Forbidden` instead proves that the token
/// check stopped the request before it reached the group.
#[tokio::test]
async fn revoked_token_cannot_change_membership() {
    let fixture = Fixture::empty();
    let (_, bearer) =
        fixture.controller.tokens().create(&admin(), id("ops"), Role::Admin, ClusterScope::ALL, None).await.unwrap();
    let invitation = fixture.controller.member_admin().add(&admin(), "10.0.0.2:7474").await.unwrap();
    let promoter = revoked_caller(&fixture, &bearer);
    let error = fixture.controller.member_admin().promote(&promoter, 2).await.unwrap_err();
    assert!(matches!(error, ControlError::Rejected(Rejection::Forbidden { .. })), "{error}");
    let joiner = revoked_caller(&fixture, &invitation.token);
    let error = fixture.controller.member_admin().join(&joiner.actor).await.unwrap_err();
    assert!(matches!(error, ControlError::Rejected(Rejection::Forbidden { .. })), "{error}");
}

/// These requests commit nothing, so they bypass the state machine's token check. The controller must reject them.
#[tokio::test]
async fn revoked_token_cannot_request_a_plan() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    for submission in [Some(balance()), None] {
        let (_, bearer) = fixture
            .controller
            .tokens()
            .create(&admin(), id("ops"), Role::Operator, ClusterScope::ALL, None)
            .await
            .unwrap();
        let caller = revoked_caller(&fixture, &bearer);
        let requests = fixture.controller.requests();
        let error = match submission {
            Some(submission) => requests.plan(&caller, &main(), &submission, false).await.unwrap_err(),
            None => requests.change(&caller, &main(), Vec::new(), false).await.unwrap_err(),
        };
        assert!(matches!(error, ControlError::Rejected(Rejection::Forbidden { .. })), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_token_lookups_are_batched_per_100_ms() {
    let started = time::Instant::now();
    let elapsed_ms = move || u64::try_from(started.elapsed().as_millis()).unwrap();
    let controller =
        Controller::with_sources(InMemoryGroup::new(), move || Instant(START_MS + elapsed_ms()), rand::random);
    let requests = [1, 30, 99, 101].map(|arrival_ms| {
        let controller = controller.clone();
        async move {
            time::sleep(Duration::from_millis(arrival_ms)).await;
            controller.tokens().sync().await.unwrap();
            elapsed_ms()
        }
    });
    assert_eq!(join_all(requests).await, [100, 100, 100, 200]);
}

fn bootstrap_config() -> BootstrapConfig {
    BootstrapConfig { cluster: Some((DriverKind::Cache, Policy::default_for(DriverKind::Cache))), admin_token: None }
}

#[tokio::test]
async fn bootstrap_creates_one_token_and_one_cluster() {
    let fixture = Fixture::empty();
    let announced = Mutex::new(Vec::new());
    let announce = |bearer: &str| {
        announced.lock().unwrap().push(bearer.to_owned());
        Ok(())
    };
    fixture.controller.member_admin().bootstrap(&bootstrap_config(), announce).await.unwrap();
    fixture.controller.member_admin().bootstrap(&bootstrap_config(), announce).await.unwrap();
    let announced = announced.into_inner().unwrap();
    assert_eq!(announced.len(), 1);
    assert_eq!(authenticate(&fixture.controller, &announced[0]).unwrap().grants.to_string(), "admin");
    let names: Vec<_> = fixture.controller.clusters().iter().map(|cluster| cluster.name.to_string()).collect();
    assert_eq!(names, ["default"]);
}

#[tokio::test]
async fn first_token_is_announced_before_its_commit_and_then_kept() {
    let fixture = Fixture::empty();
    let config = BootstrapConfig { cluster: None, admin_token: None };
    let mut announced = String::new();
    let announce = |bearer: &str| {
        assert!(!fixture.controller.member_admin().is_bootstrapped(), "a crash at this point would lose the token");
        bearer.clone_into(&mut announced);
        Ok(())
    };
    fixture.controller.member_admin().bootstrap(&config, announce).await.unwrap();
    for (config, clusters) in [(config, 0), (bootstrap_config(), 1)] {
        fixture.controller.member_admin().bootstrap(&config, |_| panic!("a second token was announced")).await.unwrap();
        assert!(authenticate(&fixture.controller, &announced).is_some());
        assert_eq!(fixture.controller.clusters().len(), clusters);
    }
}

#[tokio::test]
async fn bootstrap_waits_for_a_leader() {
    let fixture = Fixture::empty();
    fixture.group.set_leading(None);
    let follower = tokio::spawn({
        let controller = fixture.controller.clone();
        async move { controller.member_admin().bootstrap(&bootstrap_config(), |_| Ok(())).await }
    });
    tokio::task::yield_now().await;
    assert!(!follower.is_finished() && fixture.group.log().is_empty());
    fixture.group.set_leading(Some(1));
    follower.await.unwrap().unwrap();
    assert_eq!(fixture.controller.clusters().len(), 1);
}
