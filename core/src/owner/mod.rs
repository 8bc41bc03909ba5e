//! What the owner of a key decides: whether it may serve the key, what happens to the key's state,
//! and when it lets the key go.

pub mod stamp;
pub mod named_key;
pub mod remembered;
pub mod expiry;
pub mod store;
pub mod row_layout;
pub mod store_backlog;
pub mod canary;
pub mod finishing;
pub mod key_table;
pub mod alarms;
pub mod key_capacity;
pub mod lease;
