//! `OpenAPI` schemas for `domain` types. The schemas are descriptive only; `domain` parses and validates the values.

use strum::VariantArray;
use utoipa::ToSchema;
use utoipa::openapi::schema::{Object, ObjectBuilder, Type};

use crate::domain::{Condition, Exposure, NodeRepair, Pace, PlanState, Role, RolloutDirection};

fn one_of(names: impl IntoIterator<Item = &'static str>) -> Object {
    ObjectBuilder::new().schema_type(Type::String).enum_values(Some(names)).build()
}

fn one_of_variants<T: VariantArray + Copy + Into<&'static str>>() -> Object {
    one_of(T::VARIANTS.iter().copied().map(Into::into))
}

/// The schema that lists the names of [`PlanState`].
#[must_use]
pub fn plan_state() -> Object {
    let description = "The state of the plan. It can change only while it is `proposed`, `approved`, `running` or \
                       `stopped`.";
    let mut schema = one_of(PlanState::NAMES);
    schema.description = Some(description.to_owned());
    schema
}

/// The schema of [`PlanState::reason`]. It is no enum, so that a release can add a reason.
#[must_use]
pub fn state_reason() -> Object {
    let mut description = "The reason for the state, if the state has one.\n".to_owned();
    for states in PlanState::list_all().chunk_by(|a, b| a.as_str() == b.as_str()) {
        let reasons: Vec<_> = states.iter().filter_map(|state| state.reason()).collect();
        if !reasons.is_empty() {
            description.extend(["\n- `", states[0].as_str(), "`: `", &reasons.join("`, `"), "`"]);
        }
    }
    ObjectBuilder::new().schema_type(Type::String).description(Some(description)).build()
}

/// The state of the plan, as the mover protocol names it.
#[derive(ToSchema)]
pub struct MoverState {
    /// `running` while pending actions may begin, and `rolling_back` while finished ones may be reverted. Otherwise
    /// `pausing`, `aborting` or `stopped`.
    pub state: String,
    /// The plan's `state_reason`.
    pub state_reason: String,
}

/// The schema that lists the serialized values of [`NodeRepair`].
#[must_use]
pub fn node_repair() -> Object {
    one_of_variants::<NodeRepair>()
}

/// The schema that lists the serialized values of [`Pace`].
#[must_use]
pub fn pace() -> Object {
    one_of(Pace::ALL.map(Pace::as_str))
}

/// The schema that lists the serialized values of [`Condition`].
#[must_use]
pub fn condition() -> Object {
    one_of_variants::<Condition>()
}

/// The schema that lists the serialized values of [`Exposure`].
#[must_use]
pub fn exposure() -> Object {
    one_of([Exposure::NoReplica, Exposure::OneZone].map(Exposure::as_str))
}

/// The schema that lists the serialized values of [`RolloutDirection`].
#[must_use]
pub fn rollout_direction() -> Object {
    one_of_variants::<RolloutDirection>()
}

/// The schema that lists the serialized values of [`Role`], including the internal `system` and `joiner` roles.
#[must_use]
pub fn role() -> Object {
    one_of(Role::OF_TOKENS.into_iter().chain([Role::System, Role::Joiner]).map(Role::as_str))
}

/// The schema that lists the serialized values of [`super::NodeRole`].
#[must_use]
pub fn node_role() -> Object {
    one_of(["primary", "replica"])
}

/// The schema that lists the serialized values of [`super::MemberRole`].
#[must_use]
pub fn member_role() -> Object {
    one_of(["voter", "learner", "invited"])
}

/// The schema that lists the serialized values of [`crate::domain::Serving`].
#[must_use]
pub fn serving() -> Object {
    one_of(["from", "to"])
}

fn principal_kind() -> Object {
    one_of(["person", "program", "system"])
}

/// A person, a program that holds a token, or a task of the controller.
#[derive(ToSchema)]
#[schema(as = Principal)]
pub struct PrincipalSchema {
    /// The kind of principal.
    #[schema(schema_with = principal_kind)]
    pub kind: String,
    /// The name of the person, token or task. People can often choose their names, so these prove nothing.
    pub name: String,
    /// The email address of a person, if the identity provider has verified it.
    pub email: Option<String>,
    /// The identity provider of a person.
    pub issuer: Option<String>,
    /// The permanent ID of a person at the identity provider.
    pub subject: Option<String>,
    /// Who created the token of a program. A person remains the creator through any chain of tokens.
    #[schema(no_recursion)]
    pub created_by: Option<Box<PrincipalSchema>>,
}

/// A role on some or all clusters.
#[derive(ToSchema)]
#[schema(as = Grant)]
pub struct GrantSchema {
    /// The role.
    #[schema(schema_with = role)]
    pub role: String,
    /// The clusters on which the role applies, or `null` for all clusters.
    pub clusters: Option<Vec<NameSchema>>,
}

/// The schema that lists the serialized values of [`crate::domain::ShardState`].
#[must_use]
pub fn shard_state() -> Object {
    one_of(["active", "draining"])
}

/// The schema that lists the serialized values of [`crate::domain::NodeState`].
#[must_use]
pub fn node_state() -> Object {
    one_of(["active", "draining", "lost"])
}

/// The schema that lists the serialized values of [`crate::domain::MaintenanceState`].
#[must_use]
pub fn maintenance_state() -> Object {
    one_of(["requested", "granted", "restoring"])
}

/// The schema that lists the serialized values of [`crate::domain::HealthStatus`].
#[must_use]
pub fn health_status() -> Object {
    one_of(["healthy", "unhealthy", "recovering", "unknown"])
}

/// The schema that lists the serialized values of [`crate::domain::CheckLevel`].
#[must_use]
pub fn check_level() -> Object {
    one_of(["ok", "warn", "fail"])
}

/// The schema that lists the serialized values of [`crate::domain::Rollback`].
#[must_use]
pub fn rollback() -> Object {
    one_of(["full", "stale_cache", "partial", "ineffective", "refused"])
}

/// The schema that lists the serialized values of [`crate::domain::LoadMetric`].
#[must_use]
pub fn load_metric() -> Object {
    one_of(["keys", "memory", "ops"])
}

/// The schema that lists the serialized values of [`crate::wire::plan::RebalanceBy`].
#[must_use]
pub fn rebalance_by() -> Object {
    one_of(["slots", "keys", "memory", "ops"])
}

/// A name or id: a letter or digit first, then letters, digits, `.`, `_` and `-`.
#[derive(ToSchema)]
#[schema(min_length = 1, max_length = 64, pattern = "^[A-Za-z0-9][A-Za-z0-9._-]*$", example = "shard-a")]
#[schema(as = Name)]
pub struct NameSchema(#[expect(dead_code, reason = "only used to generate the schema")] String);

/// A host name or IP address, without port or brackets.
#[derive(ToSchema)]
#[schema(min_length = 1, max_length = 253, example = "10.0.4.12")]
pub struct HostText(#[expect(dead_code, reason = "only used to generate the schema")] String);

/// `HOST:PORT`. IPv6 addresses are enclosed in brackets.
#[derive(ToSchema)]
#[schema(min_length = 3, max_length = 261, example = "10.0.4.12:6379")]
pub struct AddressText(#[expect(dead_code, reason = "only used to generate the schema")] String);

/// A duration such as `500ms`, `5s`, `1h30m` or `30d`.
#[derive(ToSchema)]
#[schema(min_length = 1, max_length = 24, example = "30s")]
pub struct DurationText(#[expect(dead_code, reason = "only used to generate the schema")] String);

/// A slot number.
#[derive(ToSchema)]
#[schema(minimum = 0, maximum = 16383, example = 12543)]
pub struct SlotNumber(#[expect(dead_code, reason = "only used to generate the schema")] u16);

/// An inclusive slot range, `[first, last]`.
#[derive(ToSchema)]
#[schema(min_items = 2, max_items = 2, example = json!([0, 5460]))]
#[schema(as = SlotPair)]
pub struct SlotPairSchema(#[expect(dead_code, reason = "only used to generate the schema")] Vec<SlotNumber>);

/// A relative share of the slots.
#[derive(ToSchema)]
#[schema(minimum = 0, maximum = 10000, example = 1)]
pub struct WeightNumber(#[expect(dead_code, reason = "only used to generate the schema")] u32);

/// The driver that executes slot moves: `redis` migrates the keys between Redis or Valkey servers, `cache` changes the
/// owner of cached values, `manual` leaves each move to an external program, and `none` only changes the slot table.
#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
#[schema(as = Driver)]
pub enum DriverSchema {
    /// Changes the owner of slots on memcached or Redis cache servers. Clients and the leader then move the values.
    Cache,
    /// An external program (the mover) leases actions through the HTTP API, executes them and reports the results.
    Manual,
    /// Migrates slots between Redis or Valkey servers.
    Redis,
    /// Only changes the slot table.
    None,
}

/// The kind of health check that the leader sends to each node. `auto` accepts memcached or Redis without TLS or
/// a password. `tcp` only opens a connection.
#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
#[expect(missing_docs, reason = "see `domain::ProbeKind`")]
pub enum Probe {
    Off,
    Tcp,
    Redis,
    Memcached,
    Http,
    Https,
    Auto,
}

/// What the leader does about a problem: `report` only announces it, `propose` also proposes a plan that starts on
/// approval, and `automatic` also approves that plan, unless it needs the decision of a person.
#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
#[expect(missing_docs, reason = "see `domain::HealingMode`")]
pub enum Healing {
    Report,
    Propose,
    Automatic,
}

/// A weekly time window in UTC. If the end time is not after the start time, the window ends on the next day.
#[derive(ToSchema)]
#[schema(
    pattern = "^(mon|tue|wed|thu|fri|sat|sun)(-(mon|tue|wed|thu|fri|sat|sun))? [0-2][0-9]:[0-5][0-9]-[0-2][0-9]:[0-5][0-9]$",
    example = "mon-fri 22:00-06:00"
)]
pub struct WindowText(#[expect(dead_code, reason = "only used to generate the schema")] String);

/// A plan's digest.
#[derive(ToSchema)]
#[schema(pattern = "^sha256:[0-9a-f]{64}$")]
pub struct DigestText(#[expect(dead_code, reason = "only used to generate the schema")] String);

/// The load of a node, a shard or a cluster. Shards and clusters count their primaries, and have the largest lag of
/// their replicas.
#[derive(ToSchema)]
#[schema(as = LoadFigures)]
pub struct LoadFiguresSchema {
    /// Memory in use.
    pub used_bytes: u64,
    /// `maxmemory`. Omitted if it is not set.
    pub max_bytes: Option<u64>,
    /// Keys in all databases.
    pub keys: u64,
    /// Commands per second, including those of the controller.
    pub ops_per_second: u64,
    /// Bytes of the primary's replication stream that the replica has not applied. Omitted without a connected replica.
    pub lag_bytes: Option<u64>,
}
