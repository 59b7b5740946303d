//! The web console's form that previews and proposes a plan, such as adding or draining servers.
//!
//! This file converts the form's fields to the JSON request of `POST /v1/clusters/{cluster}/plans`. The button with the
//! `op` `propose` stores the plan, and redirects to the page on which it is reviewed. Any other asks for a preview: a
//! dry run whose plan is shown beside the form.

use serde_json::{Map, Value, json};
use slotkeeper_core::domain::{Address, DriverKind, SlotRange, Tolerance};
use slotkeeper_core::wire::{ClusterView, PlanResponse};
use slotkeeper_render::html::{Mode, NewPlan, RenderedPage, Review};

use super::{PageRequest, Reply, Result, invalid, unchanged};

/// Shows the form, and on a POST also the preview, or the reason why there is no plan.
pub async fn show(request: &mut PageRequest<'_>, cluster: &str) -> Result<Reply> {
    let view: ClusterView = request.rest.read(&format!("/v1/clusters/{cluster}")).await?;
    let topology = request.rest.topology(cluster).await?;
    let dry_run = request.form.get("op") != "propose";
    let mut response = None;
    if request.is_post {
        let result = propose(request, cluster, dry_run).await;
        // On an error, this returns `None` and stores the error in the form, which shows it beside the input.
        response = request.keep_error(result);
    }
    let response = response.as_ref();
    let new_plan = response.and_then(|response| response.plan.as_ref());
    if !dry_run && let Some(response) = response {
        if let Some(plan) = new_plan {
            return Ok(Reply::Redirect(format!("/ui/clusters/{cluster}/plans/{}", plan.id)));
        }
        // A change that needs no plan, such as a new zone, has no review page.
        if !response.changes.is_empty() && response.failures.is_empty() {
            return Ok(Reply::Redirect(format!("/ui/clusters/{cluster}?saved=1")));
        }
    }
    // If the request needs no plan, `changes` lists what it changes at once, and `failures` lists why it is still not
    // fulfilled, such as a node that is down.
    let page = NewPlan {
        is_plain: view.driver == DriverKind::None,
        notes: response.map_or(&[], |response| &response.notes),
        changes: response.map_or(&[], |response| &response.changes),
        failures: response.map_or(&[], |response| &response.failures),
        dry_run,
        user: &request.user,
        form: &request.form,
        preview: new_plan.map(|plan| Review::new(plan, Some(&topology.table), Mode::Preview)),
        no_plan_reason: response.and_then(|response| response.no_plan_reason.as_deref()),
    };
    Ok(Reply::Page(RenderedPage::new("New plan", &page).under(&[cluster])))
}

async fn propose(request: &PageRequest<'_>, cluster: &str, dry_run: bool) -> Result<PlanResponse> {
    let path = format!("/v1/clusters/{cluster}/plans?dry_run={dry_run}");
    let result = request.rest.post(&path, body(request)?).await;
    let response: PlanResponse = result.map_err(|mut problem| {
        // The API sets no `field` for this error, which can come from only one form field.
        if problem.code == "already-exists" {
            problem.field = Some("add".to_owned());
        }
        // Translate the API's field path, such as `add[0].zone`, to the form field at which to show the error.
        request.locate_error(problem)
    })?;
    // A repeated request gets its existing plan, whatever the reason.
    if let (false, Some(plan), Some(reason)) = (dry_run, &response.plan, request.form.text("reason"))
        && plan.reason != reason
    {
        let advice = if plan.state.is_open() { "; to change that, withdraw the plan and propose it again" } else { "" };
        return Err(unchanged(format!("plan {} already has this request, with another reason{advice}", plan.id)));
    }
    Ok(response)
}

/// Returns the nodes to add. Each address in the field `add` becomes the primary of a new shard, and the addresses in
/// `replicas` are divided equally among those shards. If `replica_of` is set, the addresses in `add` become replicas of
/// that node instead.
fn list_new_nodes(request: &PageRequest<'_>) -> Result<Vec<Value>> {
    let form = &request.form;
    let describe = |field, text: &str, mut node: Value| -> Result<Value> {
        let Address { host, port } = text.parse().map_err(|_| invalid(field, text, "host:port"))?;
        node["host"] = json!(host);
        node["port"] = json!(port);
        Ok(node)
    };
    let weight: Option<u32> = request.parse("weight", "an integer")?;
    let replica_of = form.text("replica_of");
    let added = form.list("add");
    let replicas = form.list("replicas");
    // With `replica_of`, the added nodes are replicas themselves, so the field `replicas` must be empty.
    let shard_count = if replica_of.is_some() { 0 } else { added.len() };
    // Only 0 is a multiple of 0, so this also rejects replicas without a new shard.
    if !replicas.len().is_multiple_of(shard_count) {
        return Err(invalid("replicas", &replicas.join(" "), "the same number of replicas for each new shard"));
    }
    let mut nodes = Vec::new();
    for text in &added {
        nodes.push(describe(
            "add",
            text,
            json!({"zone": form.text("zone"), "weight": weight, "replica_of": replica_of}),
        )?);
    }
    for (index, text) in replicas.iter().enumerate() {
        // With two shards and four replicas, the first two replicas go to the first shard.
        let primary = added[index * shard_count / replicas.len()];
        nodes.push(describe("replicas", text, json!({"zone": form.text("replica_zone"), "replica_of": primary}))?);
    }
    Ok(nodes)
}

/// Converts the form to a `PlanRequest`.
fn body(request: &PageRequest<'_>) -> Result<Value> {
    let form = &request.form;
    let add = list_new_nodes(request)?;
    let mut reweight = Map::new();
    for text in form.list("reweight") {
        let pair = text.split_once('=').and_then(|(shard, weight)| Some((shard, weight.parse::<u32>().ok()?)));
        let (shard, weight) = pair.ok_or_else(|| invalid("reweight", text, "shard=weight"))?;
        reweight.insert(shard.to_owned(), weight.into());
    }
    let rate: Option<u32> = request.parse("slots_per_second", "a positive integer")?;
    Ok(json!({
        "add": add,
        "drain": form.list("drain"),
        "drain_shards": form.list("drain_shards"),
        // `drained` says what becomes of the drained nodes. By default, they leave the cluster and keep running.
        "keep": form.get("drained") == "keep",
        "shutdown": form.get("drained") == "shutdown",
        "reweight": reweight,
        "move_slots": read_slot_move(request)?,
        "rebalance": read_rebalance(request)?,
        "limits": rate.map(|rate| json!({"slots_per_second": rate})),
        "reason": form.text("reason"),
    }))
}

/// Returns the `rebalance` field of the request, or null. A tolerance alone asks for a rebalance by slots.
fn read_rebalance(request: &PageRequest<'_>) -> Result<Value> {
    let by = request.form.text("rebalance").filter(|by| *by != "no");
    let Some(percent) = request.form.text("tolerance") else {
        return Ok(by.map_or(Value::Null, |by| json!({"by": by})));
    };
    let tolerance = Tolerance::from_percent(percent).map_err(|_| invalid("tolerance", percent, "a percentage"))?;
    Ok(json!({"by": by.unwrap_or("slots"), "tolerance_ppm": tolerance.0}))
}

/// Returns the `move_slots` field of the request, or null. The slots and their target must be given together.
fn read_slot_move(request: &PageRequest<'_>) -> Result<Value> {
    let mut ranges: Vec<SlotRange> = Vec::new();
    for text in request.form.list("move_slots") {
        ranges.push(text.parse().map_err(|_| invalid("move_slots", text, "a slot or a range within 0-16383"))?);
    }
    match (ranges.is_empty(), request.form.text("to")) {
        (true, None) => Ok(Value::Null),
        (true, Some(_)) => Err(invalid("move_slots", "", "the slots to move")),
        (false, None) => Err(invalid("to", "", "the address or ID of a shard")),
        (false, Some(to)) => Ok(json!({"ranges": ranges, "to": to})),
    }
}
