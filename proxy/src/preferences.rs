//! What a client prefers, by headers such as `Accept` (RFC 9110, 12.4.2).

use http::header::{HeaderMap, HeaderName};

/// Returns the items of a header, each with its weight from 0 to 1000. A weight that cannot be read
/// counts as 0.
pub(crate) fn weighted(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = (&str, u16)> {
    let lines = headers.get_all(name).into_iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(|item| {
        let mut parts = item.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default();
        let weight = parts.find_map(|part| part.strip_prefix(['q', 'Q'])?.strip_prefix('='));
        let weight = weight.map_or(Ok(1.0), str::parse::<f32>).unwrap_or(0.0);
        (name, (weight.clamp(0.0, 1.0) * 1000.0) as u16)
    })
}
