//! Builds the commands that programs print for people to paste into a shell.

/// Quotes `word` for a POSIX shell, unless it needs no quotes.
pub fn quoted(word: &str) -> String {
    let quoter = shlex::Quoter::new().allow_nul(true);
    quoter
        .quote(word)
        .expect("only a NUL byte cannot be quoted")
        .into_owned()
}

/// How one person mounts a directory of the cluster. `minfs connect`, the console and the guide all show this.
#[derive(Clone, Copy, Debug)]
pub struct PersonalMount<'a> {
    /// The directory in the cluster.
    pub path: &'a str,
    /// The name of the mount point, in the home directory or in `/mnt`. It must need no quotes.
    pub name: &'a str,
}

impl PersonalMount<'_> {
    /// Returns the command that mounts. `minfs` is the program, with the options that select the site.
    pub fn command(self, minfs: &str) -> String {
        let PersonalMount { path, name } = self;
        format!(
            "mkdir -p ~/{name} && {minfs} mount --daemon -o personal {} ~/{name}",
            quoted(path)
        )
    }

    /// Returns the line for `/etc/fstab`. `profile` is the path of the person's profile, and must contain no comma.
    pub fn fstab_line(self, profile: &str, uid: u32) -> String {
        let escaped = |text: &str| {
            text.replace('\\', r"\134")
                .replace(' ', r"\040")
                .replace('\t', r"\011")
        };
        let options = format!(
            "profile={},personal={uid},bg,_netdev,nofail,X-mount.mkdir",
            escaped(profile)
        );
        format!(
            "minfs:{}  /mnt/{}  minfs  {options}  0 0",
            escaped(self.path),
            self.name
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guide_shows_what_the_programs_print() {
        let guide = include_str!("../../../docs/guides/network.md");
        let mount = PersonalMount {
            path: "/projects",
            name: "projects",
        };
        let fstab_line = mount.fstab_line("/home/anna/.config/minfs/profiles/default.yaml", 1000);
        for text in [mount.command("minfs"), fstab_line] {
            assert!(guide.contains(&text), "{text}");
        }
    }

    #[test]
    fn a_path_stays_one_word() {
        let mount = PersonalMount {
            path: "/Anna's $HOME",
            name: "minfs",
        };
        assert!(mount.command("minfs").ends_with(r#" "/Anna's "'$HOME' ~/minfs"#));
        assert_eq!(mount.fstab_line("/my home/p", 7).split_whitespace().count(), 6);
    }
}
