//! One schema language for the wire and the disk, and the only place where bytes become domain
//! types.
//!
//! `pb` has the generated types of the schemas in `mandoline/v1`. The other modules convert them to
//! the types of `core` (`TryFrom`, with errors that name the field) and back (`From`). Code outside
//! this crate never checks again whether a name is too long.

/// The types that are generated from the schemas. `tests/generated.rs` writes them anew, and checks
/// that they are current.
#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all, clippy::use_self)]
pub mod pb {
    include!("generated/mandoline.v1.rs");
}

/// Protocols of others, as far as Mandoline speaks them. They are generated from the schemas in
/// `external`.
#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all, clippy::use_self)]
pub mod external {
    pub mod autosharding {
        include!("generated/google.cloud.autosharding.v1.rs");
    }
    pub mod envoy_auth {
        include!("generated/envoy.service.auth.v3.rs");
    }
    pub mod envoy_ext_proc {
        include!("generated/envoy.service.ext_proc.v3.rs");
    }
    pub mod grpc_health {
        include!("generated/grpc.health.v1.rs");
    }
    pub mod otlp_traces {
        include!("generated/opentelemetry.proto.collector.trace.v1.rs");
    }
    pub mod rpc_status {
        include!("generated/google.rpc.rs");
    }
}

pub mod metadata;
pub mod error;
mod field;
pub mod assignment;
pub mod task_secret;
pub mod task_labels;
pub mod task;
pub mod session;
mod store_report;
pub mod work_report;
pub mod transfer;
pub mod carry;
pub mod job;
pub mod update;
pub mod autosharding;
pub mod flags;
pub mod documents;
pub mod purges;
pub mod command;
pub mod state;

#[cfg(test)]
mod tests;
