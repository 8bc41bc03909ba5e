//! Sets of IP networks, such as lists of senders of spam. A set may have millions of networks.

mod json;

use std::net::IpAddr;

use ipnet::IpNet;

use crate::networks::json::json_networks;

/// A set of IP networks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkSet {
    v4: Ipv4Ranges,
    /// The first and the last address of each range. The ranges are sorted and apart.
    v6: Box<[(u128, u128)]>,
}

/// The reasons to reject a list of networks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetworkListError {
    /// An entry is not a network. Holds its line number, from 1, and its first 80 characters.
    #[error(
        "line {0}: {1:?} is not a network: write an address, a prefix such as 10.0.0.0/8, or a range such as 10.0.0.1-10.0.0.9; begin comments with #"
    )]
    NotANetwork(usize, String),
    /// The text is JSON without a network, or only the beginning of a list.
    #[error(
        "this JSON is incomplete, or names no network: give each network in a field cidr, ip_prefix, ipv6_prefix, ipv4Prefix or ipv6Prefix"
    )]
    Json,
    /// The text has nothing at all, as after a download that failed.
    #[error("the list is empty: if no network is to be on it, write a line that begins with #")]
    Empty,
}

impl NetworkSet {
    /// Reads a list, as JSON or as plain text. In text, spaces, commas and line ends separate
    /// networks. A comment begins with `#` or `;`.
    pub fn parse(text: &str) -> Result<Self, NetworkListError> {
        if text.trim().is_empty() {
            return Err(NetworkListError::Empty);
        }
        if text.trim_start().starts_with(['{', '[']) {
            let named = json_networks(text).filter(|named| !named.is_empty());
            let named = named.ok_or(NetworkListError::Json)?;
            return Self::of(named.iter().map(|(line, network)| (*line, &**network)));
        }
        Self::of(text.lines().enumerate().flat_map(|(index, line)| {
            let line = line.split(['#', ';']).next().unwrap_or_default();
            let networks = line.split(|c: char| c.is_whitespace() || c == ',');
            networks.filter(|network| !network.is_empty()).map(move |network| (index + 1, network))
        }))
    }

    /// Makes a set of networks, each with its line in the list.
    fn of<'a>(networks: impl Iterator<Item = (usize, &'a str)>) -> Result<Self, NetworkListError> {
        let mut v4 = Vec::new();
        let mut v6 = Vec::new();
        for (line, network) in networks {
            match address_range(network).map(canonical_range) {
                Some((IpAddr::V4(first), IpAddr::V4(last))) if first <= last => {
                    v4.push((first.to_bits(), last.to_bits()));
                }
                Some((IpAddr::V6(first), IpAddr::V6(last))) if first <= last => {
                    v6.push((first.to_bits(), last.to_bits()));
                }
                _ => {
                    let text = network.chars().take(80).collect();
                    return Err(NetworkListError::NotANetwork(line, text));
                }
            }
        }
        join_ranges(&mut v4, |last| last.checked_add(1));
        join_ranges(&mut v6, |last| last.checked_add(1));
        Ok(Self { v4: Ipv4Ranges::new(&v4), v6: v6.into() })
    }

    /// Returns true if a network of the set has the address. IPv4 addresses in IPv6 notation count
    /// as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        match address.to_canonical() {
            IpAddr::V4(address) => self.v4.contains(address.to_bits()),
            IpAddr::V6(address) => {
                let address = address.to_bits();
                let after = self.v6.partition_point(|(first, _)| *first <= address);
                after > 0 && address <= self.v6[after - 1].1
            }
        }
    }

    /// Returns the number of ranges. Networks side by side are one range.
    pub fn ranges(&self) -> usize {
        self.v4.firsts.len() + self.v6.len()
    }
}

/// Returns the first and the last address of a network.
fn address_range(text: &str) -> Option<(IpAddr, IpAddr)> {
    if let Some((first, last)) = text.split_once('-') {
        return Some((first.parse().ok()?, last.parse().ok()?));
    }
    // As in most firewalls, the address may have more bits than the prefix.
    let network = parse_network(text)?;
    Some((network.network(), network.broadcast()))
}

/// Converts a range to IPv4 if both ends are IPv4 addresses, in either notation. An IPv6 range with
/// only one IPv4-mapped end stays IPv6.
const fn canonical_range((first, last): (IpAddr, IpAddr)) -> (IpAddr, IpAddr) {
    let canonical = (first.to_canonical(), last.to_canonical());
    if canonical.0.is_ipv4() && canonical.1.is_ipv4() { canonical } else { (first, last) }
}

/// Parses `ADDRESS/BITS`, or a single address. The parser of `ipnet` would also accept leading
/// zeros in an address, which other programs read as octal.
pub fn parse_network(text: &str) -> Option<IpNet> {
    match text.split_once('/') {
        Some((address, bits)) => IpNet::new(address.parse().ok()?, bits.parse().ok()?).ok(),
        None => text.parse::<IpAddr>().ok().map(IpNet::from),
    }
}

/// Sorts ranges, and joins those that overlap or touch.
fn join_ranges<T: Copy + Ord>(ranges: &mut Vec<(T, T)>, next: impl Fn(T) -> Option<T>) {
    ranges.sort_unstable();
    ranges.dedup_by(|(first, last), (_, end)| {
        let is_joined = next(*end).is_none_or(|after| *first <= after);
        if is_joined {
            *end = (*end).max(*last);
        }
        is_joined
    });
}

/// Ranges of IPv4 addresses, sorted and apart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Ipv4Ranges {
    firsts: Box<[u32]>,
    lasts: Box<[u32]>,
    /// An index by /16 prefix, the upper 16 bits of an address. `index[p]` counts the ranges that
    /// begin before prefix `p`, so a lookup searches only `firsts[index[p]..index[p + 1]]`: a few
    /// ranges that are adjacent in memory. Empty for a short list.
    index: Box<[u32]>,
}

/// A shorter list needs no index, because it fits in the CPU cache.
const INDEX_FROM_RANGES: usize = 4096;

impl Ipv4Ranges {
    fn new(ranges: &[(u32, u32)]) -> Self {
        let firsts: Box<[u32]> = ranges.iter().map(|(first, _)| *first).collect();
        let lasts = ranges.iter().map(|(_, last)| *last).collect();
        let mut index = Vec::new();
        if firsts.len() >= INDEX_FROM_RANGES {
            let mut before = 0;
            for prefix in 0..=1_u64 << 16 {
                while firsts.get(before).is_some_and(|first| u64::from(*first) < prefix << 16) {
                    before += 1;
                }
                index.push(u32::try_from(before).expect("there are fewer ranges than addresses"));
            }
        }
        Self { firsts, lasts, index: index.into() }
    }

    fn contains(&self, address: u32) -> bool {
        let prefix = (address >> 16) as usize;
        let (from, to) = match self.index.get(prefix..prefix + 2) {
            Some(bounds) => (bounds[0] as usize, bounds[1] as usize),
            None => (0, self.firsts.len()),
        };
        let after = from + self.firsts[from..to].partition_point(|first| *first <= address);
        after > 0 && address <= self.lasts[after - 1]
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn has(set: &NetworkSet, address: &str) -> bool {
        set.contains(address.parse().unwrap())
    }

    #[test]
    fn a_list_is_read_as_people_save_it() {
        let clean = NetworkSet::parse("10.0.0.0/8\n192.0.2.7\n2001:db8::/32\n").unwrap();
        for text in [
            "# a list\r\n\r\n10.0.0.0/8\r\n192.0.2.7 # a host\r\n2001:db8::/32\r\n",
            "10.0.0.0/8 ; SBL1\n192.0.2.7/32;SBL2\n\t2001:DB8::/32",
            "10.0.0.0/8, 192.0.2.7, 2001:db8::/32",
            "10.1.2.3/8\r192.0.2.7\r2001:db8::1/32",
            "2001:db8::-2001:db8:ffff:ffff:ffff:ffff:ffff:ffff\n10.0.0.0-10.255.255.255\n::ffff:192.0.2.7",
            "10.128.0.0/9\n10.0.0.0/9\n10.5.0.0/16\n192.0.2.7\n192.0.2.7\n2001:db8::/32",
        ] {
            assert_eq!(NetworkSet::parse(text).as_ref(), Ok(&clean), "{text}");
        }
        for (address, is_in) in [
            ("10.0.0.0", true),
            ("10.255.255.255", true),
            ("11.0.0.0", false),
            ("9.255.255.255", false),
            ("192.0.2.7", true),
            ("192.0.2.8", false),
            ("::ffff:192.0.2.7", true),
            ("2001:db8:ffff::1", true),
            ("2001:db9::", false),
            ("::", false),
        ] {
            assert_eq!(has(&clean, address), is_in, "{address}");
        }
    }

    #[test]
    fn a_list_may_be_json() {
        let clean = NetworkSet::parse("10.0.0.0/8 2001:db8::/32").unwrap();
        for text in [
            // Spamhaus, AWS, and Google as Bing.
            r#"{"cidr":"10.0.0.0/8","sblid":"SBL1"}
{"cidr":"2001:db8::\/32","note":"a \"quoted\" {"}
{"type":"metadata","size":2}"#,
            r#"{"prefixes": [{"ip_prefix": "10.0.0.0/8", "region": "eu"}], "ipv6_prefixes": [{"ipv6_prefix": "2001:db8::/32"}]}"#,
            "\n{\n\"prefixes\" : [{\"ipv6Prefix\" : \"2001:db8::/32\"}, {\"ipv4Prefix\":\"10.0.0.0/8\"}]}\n",
        ] {
            assert_eq!(NetworkSet::parse(text).as_ref(), Ok(&clean), "{text}");
        }
        for text in
            [r#"{"cidr":"10.0.0.0/8"},{"#, r#"{"cidr":"10.0.0"#, r#"{"a":"10.0.0.0/8"}"#, "[]"]
        {
            assert_eq!(NetworkSet::parse(text), Err(NetworkListError::Json), "{text}");
        }
        let error = NetworkSet::parse("{\n\"cidr\": \"a.org\"}").unwrap_err().to_string();
        assert!(error.starts_with("line 2: \"a.org\" is not a network"), "{error}");
    }

    #[test]
    fn a_broken_list_names_its_line() {
        let error = |text| NetworkSet::parse(text).unwrap_err().to_string();
        assert!(error("10.0.0.0/8\n<html>\n").starts_with("line 2: \"<html>\" is not a network"));
        for bad in ["10.0.0.0/33", "::/129", "10.0.0.9-10.0.0.1", "10.0.0.1-::1", "10.0.0", "a.org"]
        {
            assert!(error(bad).starts_with("line 1: "), "{bad}");
        }
        assert!(error(" \n").starts_with("the list is empty"));
        assert_eq!(NetworkSet::parse("# nobody\n"), Ok(NetworkSet::default()));
    }

    #[test]
    fn the_whole_address_space_is_one_range() {
        let all = NetworkSet::parse("0.0.0.0/0 255.255.255.255 ::/0 ff00::/8").unwrap();
        assert_eq!(all.ranges(), 2);
        assert!(has(&all, "255.255.255.255") && has(&all, "0.0.0.0") && has(&all, "ffff::"));
    }

    #[test]
    fn a_long_list_gives_the_same_answers_as_a_slow_search() {
        // Every 5th network of 64 addresses, and one that spans many parts of the index.
        let mut text = String::from("11.0.0.0-12.5.0.9\n");
        for n in (0..1_u32 << 20).step_by(5) {
            text += &format!("{}/26\n", Ipv4Addr::from_bits(n << 6));
        }
        let set = NetworkSet::parse(&text).unwrap();
        assert!(set.ranges() > INDEX_FROM_RANGES);
        let mut address = 1_u32;
        for _ in 0..100_000 {
            address = address.wrapping_mul(747_796_405).wrapping_add(2_891_336_453);
            // Half of the addresses lie where the networks are.
            let address = if address & 1 == 0 { address >> 6 } else { address };
            let network = address >> 6;
            let is_in = (network < 1 << 20 && network.is_multiple_of(5))
                || (0x0b00_0000..=0x0c05_0009).contains(&address);
            assert_eq!(set.contains(Ipv4Addr::from_bits(address).into()), is_in, "{address:x}");
        }
    }
}
