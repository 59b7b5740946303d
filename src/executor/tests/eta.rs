//! The remaining time that the controller reports, compared with the time that a rollout then takes.

use super::*;

fn estimate(fixture: &Fixture) -> Option<u64> {
    let cluster = fixture.cluster();
    fixture.controller.rollouts().estimate_remaining_seconds(&cluster, cluster.active_plan()?).map(|(low, _)| low)
}

/// Starts ten moves of four slots. They run one after the other, and each takes 3 s.
async fn start(slots_per_second: Option<u32>) -> Fixture {
    let driver = scripted(|_, _| {
        Box::pin(async {
            sleep(Duration::from_secs(3)).await;
            Ok(())
        })
    });
    Fixture::start(Arc::new(driver), 4, |limits| {
        limits.moves_per_target = 1;
        limits.slots_per_second = slots_per_second;
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn eta_follows_the_speed_across_a_pause_and_a_rollback() {
    let fixture = start(None).await;
    let (_stop, stopped) = watch::channel(false);
    let _background = fixture.controller.spawn_background(stopped);
    let assert_about = |seconds: u64| {
        let estimate = estimate(&fixture).unwrap();
        assert!(estimate.abs_diff(seconds) <= 1, "{estimate} s instead of {seconds} s");
    };
    sleep(Duration::from_millis(8_950)).await;
    assert_about(21);
    fixture.steer(SteerVerb::Pause, &[]).await;
    sleep(Duration::from_secs(40)).await;
    assert_eq!(estimate(&fixture), None);
    fixture.steer(SteerVerb::Resume, &[]).await;
    sleep(Duration::from_millis(8_950)).await;
    assert_about(12);
    fixture.steer(SteerVerb::RollBack, &[]).await;
    sleep(Duration::from_millis(9_500)).await;
    assert_about(9);
}

#[tokio::test(start_paused = true)]
async fn eta_follows_the_rate_limit_and_a_throttle_at_once() {
    let fixture = start(Some(4)).await;
    assert_eq!(estimate(&fixture), Some(10));
    fixture.submit(Op::Throttle { cluster: main_cluster(), plan: id("p-1"), slots_per_second: Some(1) }).await;
    assert_eq!(estimate(&fixture), Some(40));
}
