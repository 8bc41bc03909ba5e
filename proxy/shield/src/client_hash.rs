//! Hashes the attributes by which a limit identifies a client.

use std::net::IpAddr;

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Receives the attributes that identify a client, one by one.
pub trait ClientParts {
    /// Adds text.
    fn add(&mut self, text: &[u8]);

    /// Adds a number.
    fn add_number(&mut self, number: u64);

    /// Adds the network of a client: the first `v4` or `v6` bits of its address.
    #[inline]
    fn add_network(&mut self, client: IpAddr, v4: u8, v6: u8) {
        match client.to_canonical() {
            IpAddr::V4(address) => self.add_number(u64::from(address.to_bits() >> (32 - v4))),
            IpAddr::V6(address) => {
                let network = address.to_bits() >> (128 - v6);
                // Sets IPv6 apart from IPv4.
                self.add_number(!(network as u64));
                self.add_number((network >> 64) as u64);
            }
        }
    }
}

/// Writes the parts one after the other, so that no two clients give the same text.
impl ClientParts for Vec<u8> {
    fn add(&mut self, text: &[u8]) {
        self.add_number(text.len() as u64);
        self.extend_from_slice(text);
    }

    fn add_number(&mut self, number: u64) {
        self.extend_from_slice(&number.to_be_bytes());
    }
}

/// A keyed hash of a client's attributes. Without the secret, a client cannot find values that
/// collide with another client's.
#[derive(Clone, Copy, Debug)]
pub struct ClientHash(u64);

impl ClientHash {
    /// Begins with a secret.
    #[inline]
    pub const fn new(secret: u64) -> Self {
        Self(secret)
    }

    /// Returns the number.
    #[inline]
    pub const fn finish(self) -> u64 {
        self.0
    }
}

impl ClientParts for ClientHash {
    #[inline]
    fn add(&mut self, text: &[u8]) {
        self.0 = xxh3_64_with_seed(text, self.0);
    }

    #[inline]
    fn add_number(&mut self, number: u64) {
        // The finalizer of SplitMix64. It is a bijection, so it adds no collisions.
        let mixed = self.0 ^ number;
        let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.0 = mixed ^ (mixed >> 31);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(secret: u64, client: &str, v4: u8, v6: u8) -> u64 {
        let mut hash = ClientHash::new(secret);
        hash.add_network(client.parse().unwrap(), v4, v6);
        hash.finish()
    }

    #[test]
    fn addresses_of_one_network_give_one_number() {
        assert_eq!(network(1, "192.0.2.1", 24, 64), network(1, "192.0.2.9", 24, 64));
        assert_eq!(network(1, "2001:db8::1", 24, 64), network(1, "2001:db8::ffff:1", 24, 64));
        assert_eq!(network(1, "::ffff:10.0.0.1", 32, 64), network(1, "10.0.0.1", 32, 64));
        for (one, other) in
            [("192.0.2.1", "192.0.3.1"), ("2001:db8::1", "2001:db8:0:1::"), ("::1", "0.0.0.0")]
        {
            assert_ne!(network(1, one, 24, 64), network(1, other, 24, 64), "{one} {other}");
        }
        assert_ne!(network(1, "10.0.0.1", 32, 64), network(2, "10.0.0.1", 32, 64));
        assert_ne!(network(1, "::1", 32, 128), network(1, "::2", 32, 128));
    }

    #[test]
    fn the_order_of_parts_matters() {
        let of = |parts: &[&str]| {
            let mut hash = ClientHash::new(7);
            parts.iter().for_each(|part| hash.add(part.as_bytes()));
            hash.finish()
        };
        assert_ne!(of(&["a", "b"]), of(&["b", "a"]));
        assert_ne!(of(&["ab"]), of(&["a", "b"]));
    }
}
