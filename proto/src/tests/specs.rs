//! Job specs, also between nodes of different versions.

use mandoline_core::model::spec::{Band, BandOf, JobSpec, Ratio};

use crate::error::decode;
use crate::pb;
use crate::tests::fixtures::full_spec;

#[test]
fn a_stored_spec_without_later_fields_means_what_it_meant() {
    // The bytes of the first release: fields 1 to 8, all of them set.
    let old = "0a026b7610a08d0618d0860320012801\
               30e8073888274090\
               4e";
    let bytes: Vec<u8> = (0..old.len() / 2)
        .map(|at| u8::from_str_radix(&old[2 * at..2 * at + 2], 16).unwrap())
        .collect();
    let spec = decode::<pb::JobSpec>(bytes.as_slice(), "spec").and_then(JobSpec::try_from).unwrap();
    let expected = JobSpec {
        band: Band::Adaptive(Ratio::percent(10)),
        churn_budget: Ratio::percent(5),
        ..JobSpec::new("kv".parse().unwrap())
    };
    assert_eq!(spec, expected);
}

#[test]
fn an_older_node_takes_a_fixed_band_for_its_ratio() {
    let spec = JobSpec {
        band: Band::Fixed { ratio: Ratio::percent(2), of: BandOf::Mean },
        ..JobSpec::new("kv".parse().unwrap())
    };
    let message = pb::JobSpec { band_of: 0, ..(&spec).into() };
    assert_eq!(JobSpec::try_from(message).unwrap().band, Band::Adaptive(Ratio::percent(2)));
}

#[test]
fn specs_that_make_no_sense_are_named() {
    type CorruptSpec = fn(&mut pb::JobSpec);
    let cases: [(CorruptSpec, &str); 9] = [
        (|m| m.band_of = 9, "band_of: is unknown to this version"),
        (|m| m.max_load_hint = None, "spec: band is 2.5% of hint: give max_load_hint"),
        (|m| m.homes[1].slice = None, "homes[1].slice: is missing"),
        (|m| m.homes.swap(0, 1), "spec: homes is 0000000000000014"),
        (|m| m.spill = Some(pb::Spill { cap: 1_000_000 }), "spec: spill.cap is 100%"),
        (|m| m.consistency = 9, "consistency: is unknown to this version"),
        (|m| m.consistency = 1, "spec: replicas is min 2, max 10000 in an exclusive job"),
        (|m| m.max_unavailable = Some(pb::Unavailable { of: None }), "max_unavailable.of: is miss"),
        (|m| m.lease_ms = Some(u64::MAX), "spec: lease is 18446744073709551.615s: give 2s"),
    ];
    for (corrupt, message) in cases {
        let mut spec = pb::JobSpec::from(&full_spec());
        corrupt(&mut spec);
        let error = JobSpec::try_from(spec).unwrap_err().to_string();
        assert!(error.starts_with(message), "{error}");
    }
}
