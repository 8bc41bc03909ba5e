//! The commands `pause add|list|end|wait`. Proxies learn of pauses through the assigners' log.

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_cli_support::text_table::TextTable;
use mandoline_config_values::text::ChangeReason;
use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use mandoline_core::proxies::pause_flags::{
    AtEnd, Pause, PauseId, PauseOrder, PausePhase, PauseScope,
};
use mandoline_proto::flags::millis;
use mandoline_proto::pb;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::admin_commands::AdminArgs;
use crate::key_selector::{KeySelector, slice_of_key};

/// Polling interval of `pause wait`.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// Makes proxies hold requests for a while, and then release them gradually
#[derive(Debug, Subcommand)]
pub(crate) enum PauseCommand {
    /// Starts a pause: all proxies hold the requests that match every option that you give
    ///
    /// The pause lasts until you run `pause end`, or until --for expires. Give at least one of
    /// --job, --slice, --key, --host, --path and --method. The command exits with 2 if the job does
    /// not exist, or if there are already 1,000 pauses.
    ///
    /// Examples:
    ///   mandoline pause add --job kv --for 30s --why 'schema change'
    ///   mandoline pause add --job kv --slice 0000000000000000..3fffffffffffffff --for 1m --release-over 10s
    ///   mandoline pause add --host shop.example.com --path /carts --method PUT,POST --for 30s --then go-on
    ///   mandoline pause add --job kv --for 30s --json | jq -r .pause      # its id
    #[command(verbatim_doc_comment)]
    Add {
        #[command(flatten)]
        scope: ScopeArgs,
        /// How long the pause lasts at most, from 1s to 1h. Each proxy measures this by its own
        /// clock
        #[arg(long = "for", value_name = "DURATION")]
        lasts: HumanDuration,
        /// When the pause ends, spread the release of the held requests over this time
        #[arg(long, default_value = "5s", value_name = "DURATION")]
        release_over: HumanDuration,
        /// What happens to the held requests when --for expires
        #[arg(long, value_enum, default_value_t)]
        then: ExpiryAction,
        /// The reason for the pause, which `pause list` shows
        #[arg(long, default_value = "", value_name = "TEXT", hide_default_value = true)]
        why: ChangeReason,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Lists the pauses, with their numbers of held requests and requests in flight
    ///
    /// `mandoline status` shows them too.
    List(AdminArgs),
    /// Ends a pause and releases its requests
    ///
    /// To change the speed of a release in progress, run the command again with another --over. It
    /// exits with 2 if the pause is already over.
    ///
    /// Examples:
    ///   mandoline pause end p7 --over 10s
    ///   mandoline pause end --all
    #[command(verbatim_doc_comment)]
    End {
        /// The pause, such as p7
        #[arg(required_unless_present = "all")]
        id: Option<PauseId>,
        /// End all pauses
        #[arg(long, conflicts_with = "id")]
        all: bool,
        /// Spread the release of the held requests over this time [default: the --release-over of
        /// `pause add`]
        #[arg(long, value_name = "DURATION")]
        over: Option<HumanDuration>,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Waits until no request that matches a pause is in flight at any proxy
    ///
    /// When the command succeeds, the pause is in force in all proxies that are connected to the
    /// leader. It exits with 1 if that takes longer than --within.
    ///
    /// A new leader first waits ten seconds for the reports of all proxies. A proxy that shuts down
    /// tells the leader, so the command does not wait for it. If a proxy stops reporting without
    /// notice, the command waits ten seconds for it.
    ///
    /// Example: mandoline pause wait p7 --within 20s && ./maintenance.sh
    #[command(verbatim_doc_comment)]
    Wait {
        /// The pause, such as p7
        id: PauseId,
        /// How long to wait at most
        #[arg(long, default_value = "1m", value_name = "DURATION")]
        within: HumanDuration,
        #[command(flatten)]
        ask: AdminArgs,
    },
}

/// The requests to hold. At least one of these options is required.
#[derive(Debug, Args)]
pub(crate) struct ScopeArgs {
    /// Hold requests for this job
    #[arg(long)]
    job: Option<JobName>,
    /// Hold requests for keys in this range: FIRST..LAST in hex, both included, or group:GROUP
    #[arg(long, value_name = "FIRST..LAST", conflicts_with = "key")]
    slice: Option<KeySelector>,
    /// Hold requests for this key
    #[arg(long)]
    key: Option<String>,
    /// Hold requests for this host, given without a port; *.example.com matches all subdomains
    #[arg(long)]
    host: Option<String>,
    /// Hold requests for this path and the paths below it
    #[arg(long)]
    path: Option<String>,
    /// Hold requests with one of these methods
    #[arg(long = "method", value_name = "METHOD,..", value_delimiter = ',')]
    methods: Vec<String>,
}

impl From<ScopeArgs> for PauseScope {
    fn from(args: ScopeArgs) -> Self {
        let key = args.key.as_deref().map(slice_of_key);
        Self {
            job: args.job,
            slice: args.slice.map(|keys| keys.slice).or(key),
            host: args.host.map(|host| host.to_ascii_lowercase().into()),
            path: args.path.map(String::into_boxed_str),
            methods: args.methods.into_iter().map(String::into_boxed_str).collect(),
        }
    }
}

/// The end of held requests when their pause expires.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub(crate) enum ExpiryAction {
    /// Proxies release them over the time in --release-over
    GoOn,
    /// Proxies respond to them with 503, because your maintenance may still be running
    #[default]
    Fail,
}

/// Runs `pause`.
pub(crate) async fn pause(command: PauseCommand) -> Result<ExitCode, UserError> {
    match command {
        PauseCommand::Add { scope, lasts, release_over, then, why, ask } => {
            let order = PauseOrder {
                scope: scope.into(),
                why: why.0.into(),
                lasts: lasts.0,
                at_end: match then {
                    ExpiryAction::GoOn => AtEnd::GoOn,
                    ExpiryAction::Fail => AtEnd::Fail,
                },
                release_over: release_over.0,
            };
            add(&order, &ask).await?;
        }
        PauseCommand::List(ask) => {
            let entries = fetch(&ask.client()?).await?;
            let json = entries.iter().map(PauseEntry::json).collect();
            ask.output.print(&json, table(&entries));
        }
        PauseCommand::End { id, over, ask, .. } => end(id, over, &ask).await?,
        PauseCommand::Wait { id, within, ask } => return wait(id, within, &ask).await,
    }
    Ok(ExitCode::SUCCESS)
}

/// The command that shows whether a change took effect.
const SHOW_PAUSES: &str = "mandoline pause list";

async fn add(order: &PauseOrder, ask: &AdminArgs) -> Result<(), UserError> {
    order.check().map_err(|error| UserError::new("the pause is invalid").because(error))?;
    let request = pb::AddPauseRequest { order: Some(order.into()) };
    let id = PauseId(ask.client()?.change(request, SHOW_PAUSES, AdminStub::add_pause).await?.id);
    let text = format!(
        "pause {id} holds {} for {}; `mandoline pause wait {id}` waits until no such request is in flight\n",
        order.scope,
        HumanDuration(order.lasts),
    );
    ask.output.print(&order_json(id, order), text);
    Ok(())
}

async fn end(
    id: Option<PauseId>,
    over: Option<HumanDuration>,
    ask: &AdminArgs,
) -> Result<(), UserError> {
    let client = ask.client()?;
    let ids = match id {
        Some(id) => vec![id],
        None => fetch(&client).await?.iter().map(|entry| entry.pause.id).collect(),
    };
    let over_ms = over.map(|HumanDuration(over)| millis(over));
    for id in &ids {
        let request = pb::EndPauseRequest { id: id.0, over_ms };
        client.change(request, SHOW_PAUSES, AdminStub::end_pause).await?;
    }
    let names: Vec<String> = ids.iter().map(ToString::to_string).collect();
    let text = match &names[..] {
        [] => "there are no pauses\n".to_owned(),
        names => format!("ended: {}\n", names.join(", ")),
    };
    ask.output.print(&json!({ "ended": names }), text);
    Ok(())
}

async fn wait(id: PauseId, within: HumanDuration, ask: &AdminArgs) -> Result<ExitCode, UserError> {
    let client = ask.client()?;
    let deadline = Instant::now() + within.0;
    let mut entries = fetch(&client).await?;
    loop {
        let found = entries.iter().find(|entry| entry.pause.id == id);
        let Some(found) = found else {
            eprintln!(
                "there is no pause {id}: it is over or never existed (`{SHOW_PAUSES}` shows all pauses)"
            );
            return Ok(ExitCode::from(1));
        };
        if !found.is_in_force() {
            eprintln!("pause {id} was ended and holds no new requests");
            return Ok(ExitCode::from(1));
        }
        let progress = found.progress.unwrap_or_default();
        if progress.quiet {
            let pb::PauseProgress { proxies, held, .. } = progress;
            let text = match proxies {
                0 => format!("no requests are in flight for pause {id}: no proxy is connected\n"),
                _ => format!(
                    "no requests are in flight for pause {id}; requests held: {held} (proxies: {proxies})\n"
                ),
            };
            ask.output.print(&found.json(), text);
            return Ok(ExitCode::SUCCESS);
        }
        if Instant::now() >= deadline {
            eprintln!("gave up after {within}: {}", found.waits_for());
            return Ok(ExitCode::from(1));
        }
        tokio::time::sleep(POLL_EVERY).await;
        entries = match fetch(&client).await {
            Ok(entries) => entries,
            Err(failure) if Instant::now() >= deadline => return Err(failure),
            // The assigners answered before, so most likely they are electing a new leader.
            Err(_) => entries,
        };
    }
}

/// Returns all pauses as JSON.
pub(crate) async fn pauses_json(client: &AssignerClient) -> Result<Value, UserError> {
    Ok(fetch(client).await?.iter().map(PauseEntry::json).collect())
}

/// A pause, and its progress as the leader knows it.
struct PauseEntry {
    pause: Pause,
    progress: Option<pb::PauseProgress>,
}

async fn fetch(client: &AssignerClient) -> Result<Vec<PauseEntry>, UserError> {
    let reply = client.ask(pb::ListPausesRequest { id: 0 }, AdminStub::list_pauses).await?;
    reply.pauses.into_iter().map(PauseEntry::read).collect()
}

impl PauseEntry {
    fn read(status: pb::PauseStatus) -> Result<Self, UserError> {
        let bad = || UserError::new("the assigner sent an invalid pause");
        let pause = status.pause.map(Pause::try_from).transpose();
        let pause = pause.map_err(|error| bad().because(error))?;
        let pause = pause.ok_or_else(|| bad().because("the pause is missing from the response"))?;
        Ok(Self { pause, progress: status.progress })
    }

    /// Returns the reason why `pause wait` is not done.
    fn waits_for(&self) -> String {
        match self.progress {
            None => {
                "the assigners have no leader, so the requests in flight are unknown".to_owned()
            }
            Some(pb::PauseProgress { proxies, heard, in_flight, .. }) => match in_flight {
                0 if heard == proxies => {
                    "the leader is new and waits for reports from all proxies".to_owned()
                }
                _ => format!(
                    "the pause is in force in {heard} of {proxies} proxies; requests in flight there: {in_flight}"
                ),
            },
        }
    }

    /// Returns true until the pause is ended. The reports of proxies have no meaning after that.
    fn is_in_force(&self) -> bool {
        self.pause.phase == PausePhase::Holding
    }

    fn state(&self) -> &'static str {
        match self.pause.phase {
            PausePhase::Holding => "holding",
            PausePhase::Releasing { .. } => "releasing",
        }
    }

    fn json(&self) -> Value {
        let mut json = order_json(self.pause.id, &self.pause.order);
        json["state"] = self.state().into();
        if let PausePhase::Releasing { over } = self.pause.phase {
            json["releasing_over"] = HumanDuration(over).to_string().into();
        }
        json["progress"] = self.progress.map_or(Value::Null, |progress| {
            let left = HumanDuration(Duration::from_millis(progress.left_ms)).to_string();
            if !self.is_in_force() {
                return json!({ "left": left });
            }
            json!({
                "left": left,
                "proxies": progress.proxies,
                "heard": progress.heard,
                "in_flight": progress.in_flight,
                "held": progress.held,
                "quiet": progress.quiet,
            })
        });
        json
    }
}

fn order_json(id: PauseId, order: &PauseOrder) -> Value {
    let PauseScope { job, slice, host, path, methods } = &order.scope;
    json!({
        "pause": id.to_string(),
        "scope": {
            "job": job.as_ref().map(JobName::as_str),
            "slice": slice.map(|slice| slice.to_string()),
            "host": host,
            "path": path,
            "methods": methods,
        },
        "why": order.why,
        "for": HumanDuration(order.lasts).to_string(),
        "then": order.at_end.to_string(),
        "release_over": HumanDuration(order.release_over).to_string(),
    })
}

fn table(entries: &[PauseEntry]) -> TextTable {
    let heading =
        ["PAUSE", "STATE", "LEFT", "PROXIES", "IN_FLIGHT", "HELD", "THEN", "SCOPE", "WHY"];
    let mut table = TextTable::new(&heading);
    for entry in entries {
        let active_progress = if entry.is_in_force() { entry.progress } else { None };
        // Whole seconds: milliseconds would be outdated before anyone reads them.
        let left = |progress: pb::PauseProgress| {
            HumanDuration(Duration::from_secs(progress.left_ms.div_ceil(1_000))).to_string()
        };
        table.row([
            entry.pause.id.to_string(),
            entry.state().to_owned(),
            entry.progress.map_or_else(String::new, left),
            active_progress.map_or_else(String::new, |it| format!("{}/{}", it.heard, it.proxies)),
            active_progress.map_or_else(String::new, |it| it.in_flight.to_string()),
            active_progress.map_or_else(String::new, |it| it.held.to_string()),
            entry.pause.order.at_end.to_string(),
            entry.pause.order.scope.to_string(),
            entry.pause.order.why.to_string(),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use mandoline_core::model::key_hash::SliceKey;
    use mandoline_core::model::slice::Slice;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(subcommand)]
        command: PauseCommand,
    }

    fn scope(args: &[&str]) -> Result<PauseScope, String> {
        let line = [&["", "add", "--for", "30s"], args].concat();
        let line = Line::try_parse_from(line).map_err(|error| error.to_string())?;
        let PauseCommand::Add { scope, .. } = line.command else { panic!("{line:?}") };
        Ok(scope.into())
    }

    #[test]
    fn a_scope_is_given_by_its_parts() {
        let args = "--job kv --slice 0..ff --host Shop.Example.com --path /carts --method GET,PUT";
        let args: Vec<&str> = args.split_whitespace().collect();
        let found = scope(&args).unwrap();
        assert_eq!(
            found.to_string(),
            "job kv, keys 0000000000000000..00000000000000ff, host shop.example.com, path /carts, method GET or PUT"
        );
        let key = scope(&["--key", "apple"]).unwrap().slice.unwrap();
        assert_eq!((key.first(), key.width()), (SliceKey::of(b"apple"), 1));
        assert_eq!(scope(&["--slice", "group:t"]).unwrap().slice, Some(Slice::of_group(b"t")));
        for bad in [&["--slice", "ff..0"][..], &["--slice", "0..1", "--key", "a"], &["--job", "/"]]
        {
            assert!(scope(bad).is_err(), "{bad:?}");
        }
        assert_eq!(scope(&[]).unwrap(), PauseScope::default(), "which the check refuses");
    }

    #[test]
    fn a_pause_has_an_end_and_an_end_has_a_pause() {
        let parse = |line: &str| Line::try_parse_from(line.split_whitespace());
        assert!(parse("- add --job kv").unwrap_err().to_string().contains("--for"));
        assert!(parse("- end").is_err() && parse("- end p1 --all").is_err());
        for good in ["- end p1", "- end --all --over 3s", "- wait p1 --within 3s", "- list"] {
            parse(good).unwrap();
        }
    }

    #[test]
    fn pauses_are_shown_in_a_row_each() {
        let order = PauseOrder {
            scope: scope(&["--job", "kv"]).unwrap(),
            why: "disk swap".into(),
            lasts: Duration::from_secs(30),
            at_end: AtEnd::Fail,
            release_over: Duration::from_secs(5),
        };
        let pause = |id, phase| Pause { id: PauseId(id), order: order.clone(), phase };
        let progress = pb::PauseProgress {
            left_ms: 12_400,
            proxies: 2,
            heard: 1,
            in_flight: 3,
            held: 40,
            quiet: false,
        };
        let over = Duration::from_secs(10);
        let known = [
            PauseEntry { pause: pause(7, PausePhase::Holding), progress: Some(progress) },
            PauseEntry {
                pause: pause(12, PausePhase::Releasing { over }),
                progress: Some(progress),
            },
            PauseEntry { pause: pause(13, PausePhase::Holding), progress: None },
        ];
        assert_eq!(
            table(&known).to_string(),
            "\
PAUSE  STATE      LEFT  PROXIES  IN_FLIGHT  HELD  THEN  SCOPE   WHY
p7     holding    13s   1/2              3    40  fail  job kv  disk swap
p12    releasing  13s   -                -     -  fail  job kv  disk swap
p13    holding    -     -                -     -  fail  job kv  disk swap
"
        );
        let json = known[0].json();
        assert_eq!(
            (&json["pause"], &json["for"], &json["then"]),
            (&"p7".into(), &"30s".into(), &"fail".into())
        );
        assert_eq!(json["progress"]["held"], 40);
        let json = known[1].json();
        assert_eq!(
            (&json["releasing_over"], &json["progress"]),
            (&"10s".into(), &json!({ "left": "12400ms" }))
        );
        assert!(known[0].waits_for().contains("1 of 2 proxies; requests in flight there: 3"));
    }
}
