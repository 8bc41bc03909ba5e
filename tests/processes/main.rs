//! Tests with real processes and faults: `cargo test --workspace --test processes`.
//!
//! They share a machine of unknown speed. So they assert what must hold in the end, and no rate or
//! upper bound on time.
// Test helpers may unwrap, too.
#![allow(clippy::unwrap_used)]

#[path = "../../sim/src/recorded_traces.rs"]
mod recorded_traces;
mod hosts;
mod hosted_cluster;
mod browser;
mod callers;
mod hooked_server;
mod hooked_agents;
mod guarded_cluster;
mod stored;
mod update;
mod kubernetes;
mod waiting_messages;
mod slicelet;
mod session;
mod cluster;
mod restarts_without_assigners;
mod refounded_cluster;
mod bad_calls;
mod requests_during_changes;
mod same_owner;
mod backhaul;
mod refused_keys;
mod proxy_reload;
mod pauses_proxy;
mod proxy_handover;
mod pools;
mod grpc_proxy;
mod proxy_observe;
mod llm_sessions;
mod lookups;
mod freeze_and_pin;
mod job_records;
mod plans;
mod restore;
mod regions;
mod sse_and_key_vectors;
mod owner_call;
mod web_page;
mod sim_report;
mod large_cluster;
mod alarms;
mod autosharding;
mod clients;
mod dashboards;
mod mass_loss_and_quarantine;
mod pauses;
mod documents;
mod purges;
mod remote_texts;
mod shield;
mod floods;
mod challenge;
mod web_app;
mod hung_assigners;
mod tls_and_token;
mod session_secret;
mod new_token;
mod named_callers;
mod refused_callers;
mod replaced_access;
mod proven_names;
mod namespaces;
mod broken_links;
mod relayed_callers;
mod no_majority;
mod one_cluster;
mod history;
mod control_port;
#[cfg(target_os = "linux")]
mod at_rest;
mod hot_keys;
mod top;
mod task_loss;
mod rolling_restarts;
mod exclusive_owners;
mod state_transfer;
mod key_alarms;
mod spill;
mod callers_without_assigners;
mod durability;
mod disk_full;
mod disk_slow;
mod agent;
mod gate;
mod admin_pages;
mod inspection;
mod endpoint_slices;
mod replica_choice;
mod distributor;
mod figures;
