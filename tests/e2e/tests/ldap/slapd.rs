//! A directory server on loopback.

use std::fmt::Write as _;
use std::fs;
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use e2e::node::free_port;
use e2e::wait::until;
use tempfile::TempDir;

use crate::tls::{issue_certificate, self_sign};

pub(super) const BASE: &str = "dc=example";
/// A name as it is written in a DN.
const ODD: &str = r"a.*\, (x)";

/// The group `staff` has the members `alice`, `a.*, (x)` and the group `team`, which has `nested`.
pub(super) struct Slapd {
    directory: TempDir,
    ports: [u16; 2],
    process: Option<Child>,
}

impl Slapd {
    pub(super) fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        self_sign(directory.path(), "ca", "ca");
        issue_certificate(directory.path(), "server", "localhost");
        let path = directory.path().display();
        let config = format!(
            "include /etc/ldap/schema/core.schema\ninclude /etc/ldap/schema/cosine.schema\n\
             TLSCertificateFile {path}/server.pem\nTLSCertificateKeyFile {path}/server.key\n\
             allow bind_anon_dn\ndatabase ldif\nsuffix {BASE}\ndirectory {path}/data\n"
        );
        fs::write(directory.path().join("slapd.conf"), config).unwrap();
        let mut slapd = Self { directory, ports: [free_port(), free_port()], process: None };
        slapd.start_with_team("nested");
        slapd
    }

    pub(super) fn url(&self) -> String {
        format!("ldap://127.0.0.1:{}", self.ports[0])
    }

    pub(super) fn tls_url(&self) -> String {
        format!("ldaps://127.0.0.1:{}", self.ports[1])
    }

    pub(super) fn ca(&self) -> String {
        self.directory.path().join("ca.pem").display().to_string()
    }

    /// Starts the stopped server, with `user` as the only member of `team`.
    pub(super) fn start_with_team(&mut self, user: &str) {
        let data = self.directory.path().join("data");
        drop(fs::remove_dir_all(&data));
        fs::create_dir(&data).unwrap();
        fs::write(self.directory.path().join("entries"), entries(user)).unwrap();
        let output = self
            .program(&["-T", "add"])
            .args(["-l", "entries"])
            .output()
            .expect("slapd must be installed; run `make deps`");
        assert!(output.status.success(), "{output:?}");
        let urls = format!("{} {}", self.url(), self.tls_url());
        let mut server = self.program(&[]);
        self.process =
            Some(server.args(["-d", "0", "-h", &urls]).stdout(Stdio::null()).spawn().unwrap());
        until("slapd listens", || {
            self.ports.iter().all(|port| TcpStream::connect(("127.0.0.1", *port)).is_ok())
        });
    }

    fn program(&self, mode: &[&str]) -> Command {
        let mut command = Command::new("slapd");
        let path = format!("{}:/usr/sbin", std::env::var("PATH").unwrap_or_default());
        command
            .env("PATH", path)
            .current_dir(&self.directory)
            .args(mode)
            .args(["-f", "slapd.conf"]);
        command
    }

    pub(super) fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            drop(process.kill());
            drop(process.wait());
        }
    }
}

impl Drop for Slapd {
    fn drop(&mut self) {
        self.stop();
    }
}

fn entries(team_member: &str) -> String {
    let person = |name: &str| format!("uid={name},ou=people,{BASE}");
    let mut text = format!("dn: {BASE}\nobjectClass: domain\n\n");
    for unit in ["people", "groups"] {
        writeln!(text, "dn: ou={unit},{BASE}\nobjectClass: organizationalUnit\n").unwrap();
    }
    for name in ["alice", "nested", "outsider", "service", ODD] {
        let (dn, password) = (person(name), if name == ODD { "odd" } else { name });
        writeln!(text, "dn: {dn}\nobjectClass: account\nobjectClass: simpleSecurityObject")
            .unwrap();
        writeln!(text, "userPassword: {password}-password\n").unwrap();
    }
    let staff = vec![person("alice"), person(ODD), format!("cn=team,ou=groups,{BASE}")];
    for (group, members) in [("staff", staff), ("team", vec![person(team_member)])] {
        let members = members.join("\nmember: ");
        writeln!(
            text,
            "dn: cn={group},ou=groups,{BASE}\nobjectClass: groupOfNames\nmember: {members}\n"
        )
        .unwrap();
    }
    text
}
