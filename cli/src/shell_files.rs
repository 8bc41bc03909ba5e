//! `mandoline completions` and `mandoline man`: files for shells, from the definitions of the
//! commands.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use clap_complete::Shell;
use mandoline_cli_support::output::print_text;
use mandoline_core::model::user_error::UserError;

/// Prints a script with which your shell completes commands and options
///
/// The packages install this script. Without a package, write it to where your shell looks for it:
///
///   mandoline completions bash > ~/.local/share/bash-completion/completions/mandoline
///   mandoline completions fish > ~/.config/fish/completions/mandoline.fish
///   mandoline completions zsh > ~/.zfunc/_mandoline         # a folder of $fpath
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct CompletionsArgs {
    /// The shell
    shell: Shell,
}

/// Writes a man page for each command
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Folder for the pages
    dir: PathBuf,
}

pub(crate) fn completions(args: CompletionsArgs, mut command: clap::Command) -> ExitCode {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "mandoline", &mut script);
    print_text(&String::from_utf8_lossy(&script));
    ExitCode::SUCCESS
}

pub(crate) fn man(args: &ManArgs, command: clap::Command) -> Result<ExitCode, UserError> {
    std::fs::create_dir_all(&args.dir)
        .and_then(|()| clap_mangen::generate_to(command, &args.dir))
        .map_err(|error| {
            UserError::new(format!("cannot write man pages to {}", args.dir.display()))
                .because(error)
        })?;
    Ok(ExitCode::SUCCESS)
}
