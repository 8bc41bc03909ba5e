//! Helpers that several targets share.

/// Splits an input into fields, one a line. The last field has the rest, and missing ones are
/// empty.
pub(crate) fn fields<const N: usize>(input: &[u8]) -> [&[u8]; N] {
    let mut lines = input.splitn(N, |byte| *byte == b'\n');
    std::array::from_fn(|_| lines.next().unwrap_or_default())
}

/// Cuts an input into short pieces, as a slow socket would. Their size depends on the input's.
pub(crate) fn pieces(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    input.chunks(1 + input.len() % 7)
}

/// Runs a library that reads from a socket. Its socket is in memory.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.expect("a runtime without drivers needs nothing of the system").block_on(future)
}
