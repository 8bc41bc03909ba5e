//! The results of all rounds: a median for each contender, and for each pair the median of their
//! ratios within a round.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::{Map, Value};

use crate::proxy::contenders::ProxyContender;

/// CPU time of a request in microseconds, for each contender in each round.
#[derive(Debug, Default)]
pub(crate) struct RoundCosts(pub(crate) Vec<BTreeMap<ProxyContender, f64>>);

/// The compared pairs, each with the highest ratio that meets our goal.
const RATIOS: [(&str, ProxyContender, ProxyContender, Option<f64>); 19] = [
    ("bare_ratio_haproxy_map", ProxyContender::Bare, ProxyContender::HaproxyMap, Some(1.0)),
    ("bare_ratio_haproxy", ProxyContender::Bare, ProxyContender::Haproxy, Some(1.07)),
    ("bare_ratio_nginx", ProxyContender::Bare, ProxyContender::Nginx, None),
    ("full_ratio_nginx_lua", ProxyContender::Full, ProxyContender::NginxLua, Some(1.0)),
    ("full_ratio_haproxy_map", ProxyContender::Full, ProxyContender::HaproxyMap, None),
    ("full_ratio_bare", ProxyContender::Full, ProxyContender::Bare, None),
    ("script_ratio_bare", ProxyContender::Script, ProxyContender::Bare, Some(1.1)),
    ("shield_ratio_bare", ProxyContender::Shield, ProxyContender::Bare, Some(1.05)),
    ("browser_ratio_haproxy", ProxyContender::Browser, ProxyContender::HaproxyBrowser, Some(1.0)),
    ("tls_ratio_haproxy", ProxyContender::Tls, ProxyContender::HaproxyTls, Some(1.0)),
    ("new_ratio_haproxy", ProxyContender::New, ProxyContender::HaproxyNew, None),
    ("64k_ratio_nginx", ProxyContender::Ours64k, ProxyContender::Nginx64k, Some(1.0)),
    ("10m_ratio_nginx", ProxyContender::Ours10m, ProxyContender::Nginx10m, Some(1.0)),
    ("gzip_ratio_nginx", ProxyContender::Gzip, ProxyContender::NginxGzip, Some(1.0)),
    ("cache_ratio_nginx", ProxyContender::Cache, ProxyContender::NginxCache, Some(0.9)),
    ("cache_64k_ratio_nginx", ProxyContender::Cache64k, ProxyContender::NginxCache64k, Some(0.9)),
    ("grpc_ratio_nginx", ProxyContender::Grpc, ProxyContender::NginxGrpc, Some(1.0)),
    ("grpc_ratio_haproxy", ProxyContender::Grpc, ProxyContender::HaproxyGrpc, Some(1.5)),
    ("bare_ratio_other", ProxyContender::Bare, ProxyContender::Other, None),
];

impl RoundCosts {
    fn cost(&self, of: ProxyContender) -> Option<f64> {
        median(self.0.iter().filter_map(|round| round.get(&of).copied()).collect())
    }

    /// Returns the ratios of all rounds, sorted.
    fn ratio(&self, one: ProxyContender, other: ProxyContender) -> Vec<f64> {
        let of = |round: &BTreeMap<_, f64>| Some(round.get(&one)? / round.get(&other)?);
        let mut all: Vec<f64> = self.0.iter().filter_map(of).collect();
        all.sort_unstable_by(f64::total_cmp);
        all
    }

    /// Formats the results as text.
    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        for contender in ProxyContender::ALL {
            let Some(cost) = self.cost(contender) else { continue };
            writeln!(text, "{contender:<14} {cost:>6.2} us a request").expect("a string takes it");
        }
        for (name, one, other, goal) in RATIOS {
            let all = self.ratio(one, other);
            let (Some(min), Some(max)) = (all.first().copied(), all.last().copied()) else {
                continue;
            };
            let middle = median(all).expect("it has a first");
            let goal = goal.map_or_else(String::new, |goal| format!(", goal {goal}"));
            writeln!(text, "{name:<24} {middle:.3} (from {min:.3} to {max:.3}{goal})")
                .expect("a string takes it");
        }
        text
    }

    /// Formats the results as JSON. Missing figures are null.
    pub(crate) fn json(&self) -> Map<String, Value> {
        let mut object = Map::new();
        let costs =
            ProxyContender::ALL.iter().filter_map(|one| Some((one.to_string(), self.cost(*one)?)));
        object.insert(
            "cpu_us".to_owned(),
            costs.map(|(name, cost)| (name, Value::from(cost))).collect(),
        );
        for (name, one, other, _) in RATIOS {
            let ratio = median(self.ratio(one, other));
            object.insert(name.to_owned(), ratio.map_or(Value::Null, Value::from));
        }
        object.insert("rounds".to_owned(), self.0.len().into());
        object
    }
}

/// Formats the results of one round.
pub(crate) fn line(round: &BTreeMap<ProxyContender, f64>) -> String {
    let each = round.iter().map(|(contender, cost)| format!("{contender} {cost:.1}"));
    each.collect::<Vec<_>>().join(", ")
}

/// Returns the median. For an even number of values, it is the mean of the middle two.
pub(crate) fn median(mut of: Vec<f64>) -> Option<f64> {
    of.sort_unstable_by(f64::total_cmp);
    let middle = of.len() / 2;
    match of.len() {
        0 => None,
        odd if odd % 2 == 1 => Some(of[middle]),
        _ => Some((of[middle - 1] + of[middle]) / 2.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_paired_within_its_round() {
        let round = |bare, map| {
            BTreeMap::from([(ProxyContender::Bare, bare), (ProxyContender::HaproxyMap, map)])
        };
        // The machine became four times as slow, and both contenders with it.
        let rounds = RoundCosts(vec![round(10.0, 20.0), round(20.0, 40.0), round(40.0, 60.0)]);
        let object = rounds.json();
        assert_eq!(object["bare_ratio_haproxy_map"], 0.5);
        assert_eq!(object["cpu_us"]["bare"], 20.0);
        assert_eq!(object["grpc_ratio_nginx"], Value::Null);
    }

    #[test]
    fn the_median_of_an_even_number_lies_between() {
        assert_eq!(median(vec![3.0, 1.0]), Some(2.0));
        assert_eq!(median(vec![3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(vec![]), None);
    }
}
