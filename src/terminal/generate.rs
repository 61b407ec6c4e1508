//! The `generate` subcommand of every program, which writes its man pages and shell completions.

use std::fs;
use std::path::PathBuf;

use anyhow::anyhow;
use clap::{Args, Command};
use clap_complete::{Generator, Shell};

/// The arguments of `generate`.
#[derive(Debug, Args)]
pub struct GenerateFlags {
    /// The directory in which to create the folders man, bash, zsh and fish
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl GenerateFlags {
    /// Writes a man page for `command` and each of its subcommands, and a completion script for each shell.
    /// Each file has the name under which its reader looks for it. Existing files are replaced.
    ///
    /// # Errors
    /// Fails if a folder or a file cannot be written.
    pub fn run(&self, mut command: Command) -> anyhow::Result<()> {
        let failed = |error| anyhow!("cannot write to {}: {error}", self.directory.display());
        let folder = |name: &str| {
            let folder = self.directory.join(name);
            fs::create_dir_all(&folder).map(|()| folder).map_err(failed)
        };
        clap_mangen::generate_to(command.clone(), folder("man")?).map_err(failed)?;
        let program = command.get_name().to_owned();
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command, &program, &mut script);
            let name = if shell == Shell::Bash { program.clone() } else { shell.file_name(&program) };
            fs::write(folder(&shell.to_string())?.join(name), script).map_err(failed)?;
        }
        Ok(())
    }
}
