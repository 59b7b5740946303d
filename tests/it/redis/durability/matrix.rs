//! Every party killed at one place of the protocol after another, all on the same keys: most of what a proof takes is to write them.

use serde_json::json;

use super::fixture::{Party, Scene};
use super::load::Size;
use super::report::{Case, part};
use crate::redis::cluster::Cluster;
use crate::redis::server::Options;

/// When somebody is killed.
pub trait Moment {
    /// The place in the driver.
    fn place(&self) -> &'static str;

    fn name(&self) -> String {
        self.place().to_owned()
    }

    /// Makes the servers wait in a state of their own, or lets them go on.
    fn hold(&self, _cluster: &Cluster, _on: bool) {}

    /// Whether they are there.
    fn is_ripe(&self, _cluster: &Cluster) -> bool {
        true
    }
}

/// A server comes, gets more slots, and goes: it is the only target, and then the only source. `moved` looks at the servers after each
/// rollout.
pub async fn whoever_dies(
    server: &str,
    size: Size,
    options: &Options,
    moments: Vec<impl Moment>,
    moved: impl Fn(&Cluster),
) {
    let (all, moments) = part(moments);
    if moments.is_empty() {
        return;
    }
    let mut scene = Scene::begin(size, options, None).await;
    for (number, moment) in moments {
        let node = scene.new_server();
        let new = scene.cluster.servers.len() - 1;
        let id = scene.cluster.servers[new].id();
        let some = json!({"kind": "budget", "max_moves": 400});
        for (party, request) in [
            (Party::Controller, json!({"add": [node], "goal": some})),
            (Party::Target, json!({"goal": some})),
            (Party::Source, json!({"drain": [id], "goal": {"kind": "drain_only"}})),
        ] {
            let case = Case::begin(format!("{server}: {party:?} killed {}", moment.name()), size, (number, all));
            scene.aim_at(moment.place()).await;
            moment.hold(&scene.cluster, true);
            let plan = scene.start(request).await;
            let (ripe, go_on) =
                (|cluster: &Cluster| moment.is_ripe(cluster), |cluster: &Cluster| moment.hold(cluster, false));
            scene.strike_when(party, new, ripe, go_on).await;
            scene.until_succeeded(&plan).await;
            moved(&scene.cluster);
            case.held(scene.look_and_go_on().await);
        }
        scene.remove(new).await;
    }
    scene.end().await;
}
