//! The handler that compares key placement methods ("hash families"), such as a hash ring and `hash mod n`. Comparisons
//! are CPU-bound, so their size and concurrency are limited.

use std::sync::Arc;
use std::time::Instant;

use axum::{Extension, Json};
use slotkeeper_core::domain::{Comparison, Family, Invalid, Millionths, PlacedNode};
use slotkeeper_core::wire::{ComparisonRequest, ComparisonView};
use slotkeeper_hashing::{self as hashing, Event, Key, Options, Sample, Scenario, Tuning};
use tokio::sync::Semaphore;

use super::WriteHeaders;
use crate::server::error::ApiError;
use crate::server::extract::write::{Json as Body, WriteRequest};

/// Limits concurrent comparisons in this process.
static RUNNING: Semaphore = Semaphore::const_new(2);

const NODES_MAX: usize = 256;
const KEYS_MAX: usize = 200_000;
/// Limit on the node count times the key count, because some placement methods visit every node for each key.
const WORK_MAX: usize = 5_000_000;
const DEFAULT_KEYS: usize = 10_000;
const VIEWS_MAX: u32 = 16;
const POINTS_MAX: u64 = 100_000;
const PROBES_MAX: u32 = 64;
const EPSILON_PPM: std::ops::RangeInclusive<u32> = 1000..=1_000_000;

/// Compare the cost of a scale event across hash families.
#[utoipa::path(post, path = "/v1/comparisons", tag = "comparisons", params(WriteHeaders),
    request_body = ComparisonRequest,
    responses((status = 200, description = "Metrics for each family and a recommendation.", body = ComparisonView)))]
pub async fn compare_families(
    input: WriteRequest<Body<ComparisonRequest>>,
) -> Result<(Extension<Arc<Comparison>>, Json<ComparisonView>), ApiError> {
    let request = input.body.0;
    let scenario = build_scenario(&request)?;
    let keys = key_count(&request, &scenario)?;
    let permit =
        RUNNING.try_acquire().map_err(|_| ApiError::unavailable("too many concurrent comparisons; retry later"))?;
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        compare(&request, &scenario, keys)
    });
    let comparison = task.await.map_err(|_| ApiError::internal("the comparison task failed"))??;
    let view = ComparisonView::from(&comparison);
    // Attach the original `Comparison` to the response, because the web console draws its charts from it.
    Ok((Extension(Arc::new(comparison)), Json(view)))
}

fn compare(request: &ComparisonRequest, scenario: &Scenario, keys: usize) -> Result<Comparison, ApiError> {
    let sample = if request.keys.is_empty() {
        let generated = hashing::generate(request.seed.unwrap_or(1), 0..keys as u64);
        Sample::of_generated(generated, request.zipf)
    } else {
        Sample::of_trace(&request.keys.iter().map(|key| Key::of(key.as_bytes())).collect::<Vec<_>>())
    };
    let sample = sample.map_err(|invalid| field_error(request, &invalid))?;
    let started = Instant::now();
    let clock = || u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX);
    let evaluate = |&family: &Family| hashing::evaluate(scenario, &sample, family, &clock);
    let outcomes = scenario.families().iter().map(evaluate).collect();
    Ok(hashing::summarize(scenario, &sample, outcomes))
}

/// Validates and returns the number of keys to simulate.
fn key_count(request: &ComparisonRequest, scenario: &Scenario) -> Result<usize, ApiError> {
    let (field, keys) = match (request.keys.len(), request.sample) {
        (0, None) => ("sample", DEFAULT_KEYS),
        (0, Some(sample)) => ("sample", sample as usize),
        (keys, None) => ("keys", keys),
        (_, Some(_)) => return Err(ApiError::invalid("sample", "cannot be combined with keys")),
    };
    if !(1..=KEYS_MAX).contains(&keys) {
        return Err(ApiError::invalid(field, &format!("must be between 1 and {KEYS_MAX}, got {keys}")));
    }
    if !request.keys.is_empty() && request.zipf {
        return Err(ApiError::invalid("zipf", "applies only to generated keys"));
    }
    let max_keys = WORK_MAX / scenario.nodes();
    if keys > max_keys {
        let reason = format!("{keys} keys exceed the limit of {max_keys} for {} nodes", scenario.nodes());
        return Err(ApiError::invalid(field, &reason));
    }
    Ok(keys)
}

fn build_scenario(request: &ComparisonRequest) -> Result<Scenario, ApiError> {
    let (before, after) = nodes(request)?;
    let default = Options::default();
    let views = request.views.unwrap_or(default.views);
    if views > VIEWS_MAX {
        return Err(ApiError::invalid("views", &format!("must be between 1 and {VIEWS_MAX}, got {views}")));
    }
    let families = match request.families.as_slice() {
        [] => default.families.clone(),
        some => some.iter().map(|&family| family.into()).collect(),
    };
    let options = Options {
        families,
        tuning: tuning(request)?,
        copies: request.copies.unwrap_or(default.copies),
        views,
        view_part: request.view_part.unwrap_or(default.view_part),
        requests_per_second: request.requests_per_second.unwrap_or(default.requests_per_second),
        slots_per_second: request.slots_per_second.unwrap_or(default.slots_per_second),
        arity: request.arity.unwrap_or(default.arity),
    };
    Scenario::new(before, after, options, None).map_err(|invalid| field_error(request, &invalid))
}

/// Validates the tuning parameters against the API's limits.
fn tuning(request: &ComparisonRequest) -> Result<Tuning, ApiError> {
    let default = Tuning::default();
    let probes = request.probes.unwrap_or(default.probes);
    if probes > PROBES_MAX {
        return Err(ApiError::invalid("probes", &format!("must be between 1 and {PROBES_MAX}, got {probes}")));
    }
    if let Some(ppm) = request.epsilon_ppm.filter(|ppm| !EPSILON_PPM.contains(ppm)) {
        let (min, max) = EPSILON_PPM.into_inner();
        return Err(ApiError::invalid("epsilon_ppm", &format!("must be between {min} and {max}, got {ppm}")));
    }
    Ok(Tuning {
        points: request.points.unwrap_or(default.points),
        points_max: POINTS_MAX,
        probes,
        epsilon: request.epsilon_ppm.map_or(default.epsilon, |ppm| Millionths(ppm.into())),
    })
}

/// Returns the node lists `(before, after)` for the requested change, which adds, drains or reweights nodes.
fn nodes(request: &ComparisonRequest) -> Result<(Vec<PlacedNode>, Vec<PlacedNode>), ApiError> {
    let check_count = |field: &str, count: usize| {
        if (1..=NODES_MAX).contains(&count) {
            return Ok(count);
        }
        Err(ApiError::invalid(field, &format!("must be between 1 and {NODES_MAX}, got {count}")))
    };
    let to = request.to.map(|to| check_count("to", to as usize)).transpose()?;
    let before = match (request.nodes.is_empty(), request.count) {
        (true, Some(count)) => {
            let count = check_count("count", count as usize)?;
            hashing::numbered(count, to.unwrap_or(count)).map_err(|invalid| field_error(request, &invalid))?
        }
        (false, None) => request.nodes.iter().map(PlacedNode::from).collect(),
        (true, None) => return Err(ApiError::invalid("nodes", "either nodes or count is required")),
        (false, Some(_)) => return Err(ApiError::invalid("count", "cannot be combined with nodes")),
    };
    check_count("nodes", before.len())?;
    let event = Event {
        add: request.add.iter().map(PlacedNode::from).collect(),
        drain: request.drain.clone(),
        reweight: request.weights.iter().map(|(name, weight)| (name.clone(), *weight)).collect(),
    };
    let after = match to {
        None => event.apply(&before).map_err(|invalid| field_error(request, &invalid))?,
        Some(_) if event != Event::default() => {
            return Err(ApiError::invalid("to", "cannot be combined with add, drain or weights"));
        }
        Some(to) => hashing::resized(&before, to).map_err(|invalid| field_error(request, &invalid))?,
    };
    if after.len() > NODES_MAX {
        return Err(ApiError::invalid("add", &format!("too many nodes: {} (limit {NODES_MAX})", after.len())));
    }
    Ok((before, after))
}

/// Converts a validation error from `hashing` to an API error that names the request field at fault.
fn field_error(request: &ComparisonRequest, invalid: &Invalid) -> ApiError {
    let field = match invalid.what {
        Scenario::EVENT => "body",
        // The node list after the change is invalid. If the request removes no node, its `weights` must be the cause.
        Scenario::NODES_AFTER if request.drain.is_empty() && request.to.is_none() => "weights",
        Scenario::NODES_AFTER => "drain",
        field => field,
    };
    ApiError::invalid(field, &invalid.reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validation_error(body: &str) -> (u16, String, String) {
        let request: ComparisonRequest = serde_json::from_str(body).unwrap();
        let error = build_scenario(&request).and_then(|scenario| key_count(&request, &scenario)).unwrap_err();
        let problem = error.problem();
        (error.status().as_u16(), problem.field.clone().unwrap_or_default(), problem.detail.clone())
    }

    #[test]
    fn invalid_comparison_returns_422_with_the_field() {
        for (body, field, detail) in [
            (r"{}", "nodes", "nodes or count is required"),
            (r#"{"count":0,"to":2}"#, "count", "between 1 and 256, got 0"),
            (r#"{"count":3,"to":257}"#, "to", "between 1 and 256, got 257"),
            (r#"{"count":3}"#, "body", "changes nothing"),
            (r#"{"count":3,"to":3}"#, "body", "changes nothing"),
            (r#"{"count":3,"nodes":[{"name":"a"}],"to":2}"#, "count", "combined with nodes"),
            (r#"{"count":3,"to":4,"drain":["node-1"]}"#, "to", "combined with add, drain or weights"),
            (r#"{"count":3,"drain":["x"]}"#, "drain", "unknown node x"),
            (r#"{"count":1,"drain":["node-1"]}"#, "drain", "0 is not in"),
            (r#"{"count":3,"weights":{"x":2}}"#, "weights", "unknown node x"),
            (r#"{"count":1,"weights":{"node-1":0}}"#, "weights", "no node has a weight above 0"),
            (r#"{"count":3,"add":[{"name":"node-1"}]}"#, "add", "node-1 already exists"),
            (r#"{"nodes":[{"name":"a"},{"name":"a"}],"to":1}"#, "nodes", "a is given twice"),
            (r#"{"nodes":[{"name":"a","weight":0}],"to":2}"#, "nodes", "no node has a weight above 0"),
            (r#"{"count":3,"to":4,"families":["ring","ring"]}"#, "families", "ring is given twice"),
            (r#"{"count":3,"to":4,"views":17}"#, "views", "between 1 and 16, got 17"),
            (r#"{"count":3,"to":4,"copies":0}"#, "copies", "0 is not in 1..=16"),
            (r#"{"count":3,"to":4,"arity":1}"#, "arity", "1 is not in 2..=64"),
            (r#"{"count":3,"to":4,"points":0}"#, "points", "0 is not in 1..=10000"),
            (r#"{"count":3,"to":4,"probes":65}"#, "probes", "between 1 and 64, got 65"),
            (r#"{"count":3,"to":4,"epsilon_ppm":999}"#, "epsilon_ppm", "between 1000 and 1000000, got 999"),
            (r#"{"count":3,"to":4,"sample":0}"#, "sample", "between 1 and 200000, got 0"),
            (r#"{"count":3,"to":4,"sample":200001}"#, "sample", "between 1 and 200000, got 200001"),
            (
                r#"{"count":255,"to":256,"sample":20000}"#,
                "sample",
                "20000 keys exceed the limit of 19531 for 256 nodes",
            ),
            (r#"{"count":3,"to":4,"sample":5,"keys":["a"]}"#, "sample", "combined with keys"),
            (r#"{"count":3,"to":4,"zipf":true,"keys":["a"]}"#, "zipf", "generated keys"),
        ] {
            let (status, actual_field, reason) = validation_error(body);
            assert_eq!((422, field), (status, actual_field.as_str()), "{body}: {reason}");
            assert!(reason.contains(detail), "{body}: {reason}");
        }
    }

    #[test]
    fn repeated_keys_count_as_requests() {
        let request: ComparisonRequest =
            serde_json::from_str(r#"{"count":2,"to":3,"keys":["a","b","a"],"families":["ring","slots"]}"#).unwrap();
        let scenario = build_scenario(&request).unwrap();
        let response = ComparisonView::from(&compare(&request, &scenario, 3).unwrap());
        assert_eq!((2, 3, 2), (response.keys, response.requests, response.families.len()));
        assert!(response.families.iter().all(|family| family.metrics.is_some()));
    }
}
