//! The operator behind a call, for the record of changes.

use mandoline_access::caller::Caller;
use mandoline_core::model::origin::{OPERATOR_MAX_BYTES, Operator};
use mandoline_distributor::connections::ConnectionSlot;
use mandoline_proto::metadata::{FORWARDED, OPERATOR};
use tonic::Request;

/// Returns the proven name of the caller in brackets, the name that it gives itself, and the
/// address of the call. A node that forwards a call has added names and address already. Any other
/// caller could claim that. So its own name has no brackets, and is cut off before it pushes out
/// the address.
pub(super) fn operator_of<R>(request: &Request<R>) -> Operator {
    let claimed_name = request.metadata().get_bin(OPERATOR).and_then(|name| name.to_bytes().ok());
    let name = claimed_name.map(|name| String::from_utf8_lossy(&name).into_owned());
    let name = name.filter(|name| !name.trim().is_empty()).unwrap_or_else(|| "unknown".to_owned());
    let caller = Caller::of(request.extensions());
    if caller.is_node() && request.metadata().contains_key(FORWARDED) {
        return Operator::new(&name);
    }
    let proven = caller.name().map_or_else(String::new, |name| format!("[{name}] "));
    let slot = request.extensions().get::<ConnectionSlot>();
    let address = slot.map_or_else(String::new, |slot| format!(" from {}", slot.peer()));
    let name = name.trim().replace('[', "(").replace(']', ")");
    let max_bytes = OPERATOR_MAX_BYTES.saturating_sub(proven.len() + address.len());
    let name = &name[..name.floor_char_boundary(max_bytes)];
    Operator::new(&format!("{proven}{name}{address}"))
}
