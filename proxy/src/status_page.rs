//! The status page of the proxy: HTML for people, JSON for programs.

use std::sync::Arc;

use mandoline::Clerk;
use mandoline_core::model::name::JobName;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::active_config::ActiveConfig;
use crate::lookup::LookupStats;
use crate::metrics::stats::{CounterTotals, PoolServer, ProxyStats, RouteStats};
use crate::request_record::RequestOutcome;

/// The state of the proxy: its parts by name, in the order of the page.
pub(crate) struct ProxyState(Vec<(&'static str, Part)>);

/// A part of the state.
enum Part {
    One(Option<Row>),
    /// Rows with the same columns.
    Each(Vec<Row>),
}

/// Values by column, in order.
type Row = Vec<(&'static str, Value)>;

macro_rules! row {
    ($($column:literal: $value:expr),+ $(,)?) => { vec![$(($column, json!($value))),+] };
}

/// Collects the state of the proxy.
pub(crate) fn state(config: &ActiveConfig, totals: &CounterTotals, began: Instant) -> ProxyState {
    let stats = totals.stats();

    let addresses: Vec<String> = config.listeners.iter().map(|l| l.address.to_string()).collect();
    let proxy = row! {
        "version": env!("CARGO_PKG_VERSION"),
        "id": config.id.as_str(),
        "listen": addresses.join(", "),
        "workers": config.workers,
        "up_seconds": began.elapsed().as_secs(),
        "connections": stats.connections,
    };
    let configuration = row! {
        "reloads": stats.reloads.taken,
        "refused": stats.reloads.refused,
        "last_refused": stats.reloads.last_refused,
    };
    let requests = row! {
        "in_flight": stats.in_flight,
        "held": stats.held,
        "answered": stats.answered,
        "refused": stats.refused,
        "failed": stats.failed,
        "abandoned": stats.abandoned,
        "retried": stats.retried,
    };
    let log = config.services.log.as_ref().map(|log| {
        let stats = log.stats();
        row! { "written": stats.written, "dropped": stats.dropped, "failed": stats.failed }
    });
    ProxyState(vec![
        ("proxy", Part::One(Some(proxy))),
        ("configuration", Part::One(Some(configuration))),
        ("requests", Part::One(Some(requests))),
        ("routes", Part::Each(routes(config, &stats))),
        ("jobs", Part::Each(jobs(config))),
        ("pools", Part::Each(pools(config))),
        ("pauses", Part::Each(pauses(&stats))),
        ("lookups", Part::Each(lookups(&stats))),
        ("tasks", Part::Each(tasks(&stats))),
        ("gateways", Part::Each(gateways(&stats))),
        ("access_log", Part::One(log)),
    ])
}

impl ProxyState {
    pub(crate) fn to_json(&self) -> Value {
        let object = |row: &Row| row.iter().cloned().collect::<Value>();
        let part = |part: &Part| match part {
            Part::One(row) => row.as_ref().map_or(Value::Null, object),
            Part::Each(rows) => rows.iter().map(object).collect(),
        };
        self.0.iter().map(|(name, of)| (*name, part(of))).collect()
    }
}

/// Returns the routes in the order of their specificity.
fn routes(config: &ActiveConfig, stats: &ProxyStats) -> Vec<Row> {
    let route = |index: usize| {
        let route = &config.routes[index];
        let (to, key) = route.describe();
        let empty = RouteStats::default();
        let stats = stats.routes.get(&*route.name).unwrap_or(&empty);
        let ended: u64 = RequestOutcome::ALL.iter().map(|outcome| stats.ended(*outcome)).sum();
        let mean = |all: std::time::Duration| (ended > 0).then(|| all.as_secs_f64() / ended as f64);
        row! {
            "route": &*route.name,
            "takes": route.matches.to_string(),
            "to": to,
            "key": key,
            "in_flight": stats.in_flight,
            "answered": stats.ended(RequestOutcome::Answered),
            "refused": stats.ended(RequestOutcome::Refused),
            "failed": stats.ended(RequestOutcome::Failed),
            "abandoned": stats.ended(RequestOutcome::Abandoned),
            "mean_seconds": mean(stats.duration),
            "mean_upstream_seconds": mean(stats.upstream),
        }
    };
    config.table().order().map(route).collect()
}

fn jobs(config: &ActiveConfig) -> Vec<Row> {
    let services = &config.services;
    let jobs = services.clerks.iter().filter(|(name, _)| !services.pools.contains_key(name));
    let job = |(name, clerk): (&JobName, &Clerk)| {
        let assignment = clerk.assignment();
        row! {
            "job": name.as_str(),
            "generation": assignment.as_ref().map(|assignment| assignment.generation.to_string()),
            "slices": assignment.as_ref().map(|assignment| assignment.slices.count()),
            "tasks": assignment.as_ref().map(|assignment| assignment.tasks.len()),
            "tasks_avoided": clerk.avoided().len(),
        }
    };
    jobs.map(job).collect()
}

/// Returns one row for each server of each pool.
fn pools(config: &ActiveConfig) -> Vec<Row> {
    let mut lines = Vec::new();
    for (name, known) in &config.services.pools {
        let known = Arc::clone(&known.borrow());
        for PoolServer { address, fault } in &known.servers {
            lines.push(row! {
                "pool": name.as_str(),
                "server": address.as_str(),
                "healthy": fault.is_none(),
                "asked": fault.is_none() || known.is_panic,
                "fault": fault,
            });
        }
    }
    lines
}

fn pauses(stats: &ProxyStats) -> Vec<Row> {
    let pauses = stats.pauses.iter().map(|pause| {
        row! {
            "pause": pause.id.to_string(),
            "scope": pause.scope.to_string(),
            "in_force": pause.in_force,
            "ended": pause.ended,
            "lasts_yet_seconds": pause.lasts_yet.as_secs_f64(),
            "in_flight": pause.in_flight,
            "held": pause.held,
            "released": pause.released,
            "left": pause.left,
            "refused": pause.refused,
        }
    });
    pauses.collect()
}

fn lookups(stats: &ProxyStats) -> Vec<Row> {
    let lookups = stats.lookups.iter().map(|(name, lookup)| {
        let LookupStats { late, busy, down, two, length, .. } = lookup;
        row! {
            "lookup": &**name,
            "keys": lookup.keys,
            "hits": lookup.hits + lookup.negative_hits,
            "misses": lookup.misses,
            "questions": lookup.queries,
            "stale": lookup.stale,
            "faults": late + busy + down + two + length,
        }
    });
    lookups.collect()
}

fn tasks(stats: &ProxyStats) -> Vec<Row> {
    let tasks = stats.tasks.iter().map(|(session, task)| {
        row! {
            "session": session.to_string(),
            "address": task.address.as_str(),
            "requests": task.tried,
            "answered": task.answered,
            "misdirected": task.misdirected,
            "failed": task.failed,
        }
    });
    tasks.collect()
}

fn gateways(stats: &ProxyStats) -> Vec<Row> {
    let gateways = stats.gateways.gateways.iter().map(|(gateway, link)| {
        row! {
            "region": gateway.region.to_string(),
            "address": gateway.address.as_str(),
            "up": link.retry_at.is_none(),
            "requests": link.sent,
            "failed": link.failed,
        }
    });
    gateways.collect()
}

/// Renders the page, with a table for each part of the state.
pub(crate) fn html(ProxyState(parts): &ProxyState) -> String {
    let mut page = String::from(HEAD);
    for (part, rows) in parts {
        let rows = match rows {
            Part::One(row) => row.as_slice(),
            Part::Each(rows) => rows,
        };
        let Some(first) = rows.first() else { continue };
        let columns: String = first
            .iter()
            .map(|(column, _)| format!("<th>{}</th>", column.replace('_', " ")))
            .collect();
        let title = part.replace('_', " ");
        page += &format!("<h2>{title}</h2>\n<table>\n<tr>{columns}</tr>\n");
        for row in rows {
            page.push_str("<tr>");
            for (_, value) in row {
                page += &format!("<td>{}</td>", escaped(&cell_text(value)));
            }
            page.push_str("</tr>\n");
        }
        page.push_str("</table>\n");
    }
    page + FOOT
}

fn cell_text(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        Value::Number(number) if number.is_f64() => {
            format!("{:.6}", number.as_f64().unwrap_or_default())
        }
        other => other.to_string(),
    }
}

fn escaped(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            _ => escaped.push(c),
        }
    }
    escaped
}

const HEAD: &str = "<!doctype html>
<html lang=\"en\">
<meta charset=\"utf-8\">
<title>Mandoline proxy</title>
<style>
body { font: 14px/1.4 system-ui, sans-serif; margin: 2em; color: #222 }
h1 { font-size: 1.4em } h2 { font-size: 1.1em; margin: 1.5em 0 .3em }
table { border-collapse: collapse } th, td { text-align: left; padding: .2em 1em .2em 0; border-bottom: 1px solid #ddd }
th { font-weight: 600 } td { font-variant-numeric: tabular-nums }
</style>
<h1>Mandoline proxy</h1>
";

const FOOT: &str = "<p>The same as JSON: <a href=\"/api/state\">/api/state</a>. Numbers: <a href=\"/metrics\">/metrics</a>.\n</html>\n";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_has_what_the_state_has_and_runs_nothing() {
        let name = "<script>alert(\"a & b\")</script>";
        let route = row! { "route": name, "mean_seconds": 0.25, "to": () };
        let state = ProxyState(vec![
            ("proxy", Part::One(Some(row! { "id": "p1" }))),
            ("routes", Part::Each(vec![route])),
            ("pauses", Part::Each(Vec::new())),
            ("access_log", Part::One(None)),
        ]);
        let expected = json!({
            "proxy": {"id": "p1"},
            "routes": [{"route": name, "mean_seconds": 0.25, "to": null}],
            "pauses": [],
            "access_log": null,
        });
        assert_eq!(state.to_json(), expected);
        let page = html(&state);
        assert!(page.contains("<h2>routes</h2>"), "{page}");
        assert!(
            page.contains("&lt;script&gt;alert(&quot;a &amp; b&quot;)&lt;/script&gt;"),
            "{page}"
        );
        assert!(page.contains("<td>0.250000</td>") && page.contains("<td>-</td>"), "{page}");
        for absent in ["<script", "pauses", "access_log", "src=", "http:", "https:"] {
            assert!(!page.contains(absent), "{absent} in {page}");
        }
    }
}
