//! Integration tests. They share one binary to keep link time low.

mod architecture;
mod cli;
mod client;
mod cluster_nodes;
mod doc_references;
mod e2e;
mod hand_over_model;
mod openapi;
mod plan;
mod plan_state;
mod raft;
mod read_back;
mod recorded_log;
mod redis;
mod rollout;
mod simulation;
mod state;
mod stored_format;
mod support;
