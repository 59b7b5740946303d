//! Maintenance in the controller.

use slotkeeper_core::domain::{MaintenanceKey, MaintenanceTarget, NodeId};

use super::*;
use crate::state::MaintenanceStep;

/// Redis 7.0 shows a former primary as an empty primary if it stopped before its next ping.
#[tokio::test]
async fn import_keeps_a_stopped_former_primary_in_its_shard_and_in_maintenance() {
    let (primary, stopped, empty) = ("a".repeat(40), "b".repeat(40), "c".repeat(40));
    let stopped_id: NodeId = id(&stopped);
    let running = format!("{primary} h1:1@2 myself,master - 0 0 1 connected 0-16383\n");
    let empty_shard = format!("{empty} h3:1@2 master - 0 0 3 connected\n");
    for role in ["master,fail -".to_owned(), "master -".to_owned(), format!("slave,fail {primary}")] {
        let fixture = Fixture::empty();
        fixture.submit(crate::state::fixture::create("main", DriverKind::Redis)).await.unwrap();
        let import = async |role: &str| {
            let text = format!("{running}{stopped} h2:1@2 {role} 0 0 1 connected\n{empty_shard}");
            let options = ImportOptions { replace: true, ..ImportOptions::default() };
            import_nodes_text(&fixture.controller, &admin(), &main(), text.as_bytes(), None, &options).await.unwrap();
        };
        import(&format!("slave {primary}")).await;
        let before = fixture.cluster();
        let key =
            MaintenanceKey { target: MaintenanceTarget::Node(stopped_id.clone()), by: admin().actor.principal.id() };
        let step = MaintenanceStep::Begin { base: before.version(), duration_ms: None, proposal: None };
        fixture.submit(Op::Maintain { cluster: main(), key, step }).await.unwrap();

        import(&role).await;
        let after = fixture.cluster();
        assert_eq!(after.topology().shards, before.topology().shards, "{role}");
        assert!(after.is_reserved(&stopped_id), "{role}");
    }
}
