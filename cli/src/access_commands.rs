//! `mandoline access`: writes an access file and tokens, and shows who may do what.

use std::fmt::Write as _;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use mandoline_access::caller_list::{CallerList, NamedCaller};
use mandoline_access::caller_token::TokenDigest;
use mandoline_cli_support::access_file::read_access_file;
use mandoline_cli_support::output::OutputArgs;
use mandoline_cli_support::text_table::TextTable;
use mandoline_config_values::text::Text;
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde_json::{Value, json};

/// Manages the access file, which gives each caller its own name and permissions
///
/// Example: mandoline access init --job carts
#[derive(Debug, Subcommand)]
pub(crate) enum AccessCommand {
    Init(InitArgs),
    Token(TokenArgs),
    Check(CheckArgs),
}

/// Writes an access file, and a token for each caller in it
///
/// The access file contains only the digests of the tokens, so it is not a secret. Give it to all
/// assigners, distributors and proxies with --access-file, and give each process its own token with
/// --token-file.
///
/// Example:
///   mandoline access init --dir access --job carts --job sessions
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct InitArgs {
    /// Folder for the files
    #[arg(long, default_value = "access", value_name = "DIR")]
    dir: PathBuf,
    /// A job whose tasks get a token of their own; repeat the option for more jobs
    #[arg(long, value_name = "JOB")]
    job: Vec<Text<JobName>>,
}

/// Writes a new token to a file, and prints its digest for the access file
///
/// For a token that you have already, `printf %s "$TOKEN" | sha256sum` prints the digest.
#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    /// The file for the token, which must not exist yet
    file: PathBuf,
}

/// Checks an access file, and shows the permissions of each caller
///
/// Under `certificates`, write a URI or a host name from the certificate's `subjectAltName`,
/// without the prefix that OpenSSL prints: `ann.example.org`, not `DNS:ann.example.org`. A subject
/// such as `CN=ann`, an email address or an IP address cannot identify a caller, so the check
/// rejects these.
///
/// The certificate itself must be X.509 version 3, and must not be a CA. Its key must have no
/// password, and must be RSA of 2048 to 4096 bits, Ed25519, P-256 or P-384. The same holds for the
/// CA's key. A CA with a P-256 or P-384 key must sign with SHA-256 or SHA-384.
///
/// A host name in a server certificate must be a valid DNS name: `*.assigner.prod` works, but
/// `*.assigner` and `worker.1` do not. A caller's certificate may have such an invalid name, unless
/// a CA in its chain has name constraints.
///
/// If a caller's certificate has an `extendedKeyUsage`, that must include `clientAuth`.
#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// The access file
    file: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `access`.
pub(crate) fn run(command: AccessCommand) -> Result<ExitCode, UserError> {
    match command {
        AccessCommand::Init(args) => init(&args)?,
        AccessCommand::Token(args) => println!("{}", write_token(&args.file)?),
        AccessCommand::Check(args) => check(&args)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn init(args: &InitArgs) -> Result<(), UserError> {
    let file = args.dir.join("access.yaml");
    if file.exists() {
        return Err(UserError::new(format!("{} exists already", file.display()))
            .try_this("add callers to it, with tokens from `mandoline access token FILE`"));
    }
    let callers = first_callers(&args.job)?;
    let token_file = |name: &str| args.dir.join(format!("{name}.token"));
    if let Some(taken) = callers.iter().map(|(name, _)| token_file(name)).find(|file| file.exists())
    {
        return Err(UserError::new(format!("{} exists already", taken.display()))
            .try_this("name another folder with --dir"));
    }
    std::fs::create_dir_all(&args.dir).map_err(|error| cannot_write(&args.dir, &error))?;
    let mut text = HEAD.to_owned();
    for (name, may) in callers {
        let digest = write_token(&token_file(name))?;
        let _: std::fmt::Result =
            write!(text, "  {name}:\n    tokens: [{digest}]\n    may: [{may}]\n");
    }
    create(&file, 0o644, &text)?;
    println!(
        "{0} has the callers, and {1}/*.token their tokens. Next:\n\
         1. Start assigners, distributors and proxies with --access-file {0}\n\
         2. Give each process its own token with --token-file. Assigners take {1}/nodes.token\n\
         3. `mandoline check` says who still uses the token that all share",
        file.display(),
        args.dir.display()
    );
    Ok(())
}

/// Returns the callers of a new file, each with its right.
fn first_callers(jobs: &[Text<JobName>]) -> Result<Vec<(&str, String)>, UserError> {
    let own = [("nodes", "peer"), ("operators", "admin"), ("proxies", "proxy")];
    let mut callers = Vec::from(own.map(|(name, may)| (name, may.to_owned())));
    for Text(job) in jobs {
        if callers.iter().any(|(name, _)| *name == job.as_str()) {
            return Err(UserError::new(format!("two callers would have the name {job}"))
                .try_this(format!(
                    "leave out this --job {job}. To add a caller of another name later, use `mandoline access token FILE`"
                )));
        }
        callers.push((job.as_str(), format!("serve {job}")));
    }
    Ok(callers)
}

const HEAD: &str = "\
# Who may do what. The same file for all assigners, distributors and proxies (--access-file); they read it again by themselves.
# Permissions: call, serve, operate JOB; write DOCUMENT; purge HOST; proxy; admin; peer. `carts*` means all names that begin so.
# A caller may also prove its name by certificates: [host.example.org, 'spiffe://example.org/shop']
callers:
";

/// Writes a new token, and returns its digest.
fn write_token(file: &Path) -> Result<TokenDigest, UserError> {
    let mut secret = [0; 32];
    SystemRandom::new().fill(&mut secret).expect("the system has random numbers");
    // A digest is as long and as random as the secret itself, and is displayed as hex.
    let token = TokenDigest::of(&secret).to_string();
    create(file, 0o600, &format!("{token}\n"))?;
    Ok(TokenDigest::of(token.as_bytes()))
}

/// Writes a file that does not exist yet.
fn create(path: &Path, mode: u32, text: &str) -> Result<(), UserError> {
    let mut options = std::fs::OpenOptions::new();
    let file = options.write(true).create_new(true).mode(mode).open(path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| cannot_write(path, &error))
}

fn cannot_write(path: &Path, error: &std::io::Error) -> UserError {
    UserError::new(format!("cannot write {}", path.display())).because(error)
}

fn check(args: &CheckArgs) -> Result<(), UserError> {
    let callers = read_access_file(&args.file)?;
    let mut table = TextTable::new(&["CALLER", "MAY", "PROVED BY"]);
    for caller in callers.all() {
        let rights: Vec<String> = caller.may.iter().map(ToString::to_string).collect();
        table.row([caller.name.clone(), rights.join(", "), proofs(caller).join(", ")]);
    }
    args.output.print(&callers.all().map(caller_json).collect(), table);
    for name in without_rights(&callers) {
        eprintln!("warning: {name} may do nothing: write its permissions after `may`");
    }
    Ok(())
}

fn without_rights(callers: &CallerList) -> impl Iterator<Item = &str> {
    callers.all().filter(|caller| caller.may.is_empty()).map(|caller| &*caller.name)
}

/// Returns the certificates of a caller, and its tokens by the beginning of their digests.
fn proofs(caller: &NamedCaller) -> Vec<String> {
    let token = |token: &mandoline_access::caller_token::CallerToken| {
        let until = token.until.map_or_else(String::new, |day| format!(" until {day}"));
        format!("token {:.8}..{until}", token.digest.to_string())
    };
    caller
        .certificates
        .iter()
        .map(ToString::to_string)
        .chain(caller.tokens.iter().map(token))
        .collect()
}

fn caller_json(caller: &NamedCaller) -> Value {
    let rights: Vec<String> = caller.may.iter().map(ToString::to_string).collect();
    json!({ "name": caller.name, "may": rights, "proofs": proofs(caller) })
}

#[cfg(test)]
mod tests {
    use mandoline_access::rights::Need;

    use super::*;

    #[test]
    fn a_name_that_is_taken_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let check = |jobs: &[&str]| {
            let job = jobs.iter().map(|job| Text(job.parse().unwrap())).collect();
            init(&InitArgs { dir: dir.path().to_owned(), job }).map_err(|error| error.to_string())
        };
        std::fs::write(dir.path().join("old.token"), "").unwrap();
        assert!(check(&["nodes"]).unwrap_err().contains("two callers would have the name nodes"));
        assert!(check(&["kv", "kv"]).unwrap_err().contains("the name kv"));
        assert!(check(&["old"]).unwrap_err().contains("old.token exists already"));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        assert_eq!(check(&["kv"]), Ok(()));
    }

    #[test]
    fn a_caller_without_rights_is_found() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "callers:\n  nodes: {certificates: [n1], may: peer}\n  ann: {certificates: [ann], may: []}\n";
        std::fs::write(file.path(), text).unwrap();
        let callers = read_access_file(file.path()).unwrap();
        assert_eq!(without_rights(&callers).collect::<Vec<_>>(), ["ann"]);
    }

    #[test]
    fn the_written_files_belong_together() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("new/access");
        let args = || InitArgs { dir: dir.clone(), job: vec![Text("carts".parse().unwrap())] };
        init(&args()).unwrap();
        let callers = read_access_file(&dir.join("access.yaml")).unwrap();
        for (name, need) in [
            ("nodes", Need::Peer),
            ("operators", Need::Admin),
            ("proxies", Need::Proxy),
            ("carts", Need::Serve("carts")),
        ] {
            let token = std::fs::read_to_string(dir.join(format!("{name}.token"))).unwrap();
            let (caller, _) = callers.with_token(token.trim().as_bytes()).unwrap();
            assert!(caller.name == name && caller.allows(need), "{name}");
        }
        let again = init(&args()).unwrap_err().to_string();
        assert!(again.contains("exists already"), "{again}");
    }
}
