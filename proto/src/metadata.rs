//! The names of metadata in calls between processes.

/// The address of a key's owner, in a task's refusal and in the answer to the owner call.
pub const OWNER: &str = "mandoline-owner";
/// The generation of the assignment behind such an answer.
pub const GENERATION: &str = "mandoline-generation";
/// The node that forwarded a call.
pub const FORWARDED: &str = "mandoline-forwarded-by";
/// The proof that the caller is a node: a digest of the operators' token.
pub const NODE_PROOF: &str = "mandoline-node-proof";
/// The proven name of the caller of a forwarded call. It is trusted only if a node sends it.
pub const CALLER: &str = "mandoline-caller";
/// The operator who makes a change, by the name that they give.
pub const OPERATOR: &str = "mandoline-operator-bin";
/// In a rejection: the node is not the leader, and the call had no effect.
pub const NOT_LEADER: &str = "mandoline-not-leader";
/// At the start or the end of a watch: the server has no contact to a leader.
pub const LEADERLESS: &str = "mandoline-leaderless";
/// In a session or a report: the id of a leader that the caller cannot reach. A node in contact
/// with this leader relays the call.
pub const UNREACHED_LEADER: &str = "mandoline-unreached-leader";
/// The proven name of the caller of a relayed call; empty for a caller without a name. Only the
/// peers' port trusts it.
pub const RELAYED_FOR: &str = "mandoline-relayed-for";
/// The cluster of a node: in its calls to peers, and in its answer to `/readyz` while it is ready.
pub const CLUSTER: &str = "mandoline-cluster";
