//! Scripts that let a shell complete commands and flags, for `etcdutl` and for the client.

use clap::Command;
use clap_complete::Shell;

const SHELLS: [(&str, Shell); 4] = [
    ("bash", Shell::Bash),
    ("zsh", Shell::Zsh),
    ("fish", Shell::Fish),
    ("powershell", Shell::PowerShell),
];

/// Returns the shell that the only argument of `tool completion` names.
///
/// # Errors
/// There is no argument, more than one, or an unknown shell. The text is that of etcd's tools.
pub(crate) fn shell(tool: &str, words: &[String]) -> Result<Shell, String> {
    let [wanted] = words else {
        let count = words.len();
        return Err(format!("accepts 1 arg(s), received {count}\nExample: completion bash"));
    };
    let known = SHELLS.iter().find(|(name, _)| name == wanted);
    known.map(|(_, shell)| *shell).ok_or_else(|| {
        format!("invalid argument {wanted:?} for \"{tool} completion\"\nExample: completion bash")
    })
}

/// Returns the script for the binary `name`, which has the commands and flags of `whole`.
pub(crate) fn script(shell: Shell, name: &str, mut whole: Command) -> Vec<u8> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut whole, name, &mut script);
    script
}
