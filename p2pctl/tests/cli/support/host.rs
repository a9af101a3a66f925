//! A host that is a directory, for `--root`. The test starts its node instead of systemd.

use super::{golden::words, p2pctl, text};
use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Output, Stdio},
    time::{Duration, Instant},
};

/// A time that only a defect exceeds.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A host. Its node is killed on drop.
pub struct Host {
    directory: tempfile::TempDir,
    pub port: u16,
    node: Option<Child>,
}

impl Host {
    /// A host with the daemon installed, and a user p2p with the ids of the current user.
    pub fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let root = directory.path().join("host");
        for folder in ["etc", "usr/bin"] {
            fs::create_dir_all(root.join(folder)).expect("made");
        }
        let (user, group) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let users =
            format!("root:x:0:0::/root:/bin/sh\np2p:x:{user}:{group}::/var/lib/p2p-node:/bin/false\n");
        fs::write(root.join("etc/passwd"), users).expect("written");
        fs::write(root.join("usr/bin/p2p-node"), "").expect("written");
        let port = p2p_testkit::reserve_port();
        Self { directory, port, node: None }
    }

    /// The directory in which commands run; it contains the host's file system as `host`.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// A file on the host.
    pub fn file(&self, path: &str) -> PathBuf {
        self.path().join("host").join(path)
    }

    /// Runs p2pctl with the words of `line`.
    pub fn run(&self, line: &str) -> Output {
        p2pctl(self.path()).args(words(line)).output().expect("p2pctl runs")
    }

    /// Runs a line that must succeed, and returns its stdout.
    pub fn works(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}{}", text(&output.stdout), text(&output.stderr));
        text(&output.stdout)
    }

    /// Runs a line that must exit with `code`, and returns its stderr.
    pub fn fails(&self, line: &str, code: i32) -> String {
        let output = self.run(line);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{line}: {stderr}");
        stderr
    }

    /// Makes the host the coordinator `c-1` of the cluster `shop`, and starts it.
    pub fn coordinator() -> Self {
        let mut host = Self::new();
        let port = host.port;
        host.works(&format!(
            "init --root host --cluster-id shop --node c-1 --port {port} --advertise 127.0.0.1"
        ));
        host.start("c-1");
        host
    }

    /// Starts the host's node, with paths below the host's directory instead of `/`, and waits until it responds.
    pub fn start(&mut self, name: &str) {
        let certificate = |kind: &str| self.file(&format!("etc/p2p/certs/{name}_{kind}.pem"));
        let child = p2pctl(self.path())
            .args(["dev-node", "--config", "host/etc/p2p/node.yaml"])
            .env("P2PNODE_SSL_CERT_FILE", certificate("cert"))
            .env("P2PNODE_SSL_KEY_FILE", certificate("key"))
            .env("P2PNODE_STATE_DIRECTORY", self.file("var/lib/p2p-node"))
            // The tests poll frequently, and may run with a low limit of open files.
            .env("P2PNODE_RATE_LIMIT_ENABLED", "false")
            .env("P2PNODE_CONNECTIONS_MAX", "100")
            // The node exits when its stdin closes.
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(File::create(self.path().join("log")).expect("a log"))
            .spawn()
            .expect("a node runs");
        self.node = Some(child);
        let as_itself = format!(
            "--endpoint 127.0.0.1:{} --ca host/etc/p2p/certs/ca_cert.pem --cert host/etc/p2p/certs/{name}_cert.pem \
             --key host/etc/p2p/certs/{name}_key.pem cluster nodes",
            self.port
        );
        self.until(&as_itself, &[name, "alive"]);
    }

    /// Ends the host's node as a crash does.
    pub fn kill(&mut self) {
        if let Some(mut node) = self.node.take() {
            // It may have exited already.
            node.kill().and_then(|()| node.wait()).expect("a process of ours");
        }
    }

    /// The words of `line` preceded by the options of the host's admin; for coordinators.
    pub fn as_admin(&self, line: &str) -> String {
        let certs = "host/etc/p2p/certs";
        format!(
            "--endpoint 127.0.0.1:{} --ca {certs}/ca_cert.pem --cert {certs}/admin_cert.pem --key \
             {certs}/admin_key.pem {line}",
            self.port
        )
    }

    /// Creates a join token on this coordinator, in the file `token` of `other`.
    pub fn token_for(&self, other: &Self, options: &str) {
        let token = self.works(&self.as_admin(&format!("cluster join-token create {options}")));
        fs::write(other.path().join("token"), token).expect("written");
    }

    /// Runs the line repeatedly until it prints a row with all `words`.
    pub fn until(&self, line: &str, words: &[&str]) {
        let since = Instant::now();
        loop {
            let output = self.run(line);
            let printed = text(&output.stdout);
            if printed.lines().any(|row| words.iter().all(|word| row.contains(word))) {
                return;
            }
            let log = fs::read_to_string(self.path().join("log")).unwrap_or_default();
            assert!(since.elapsed() < TIMEOUT, "no {words:?}: {printed}{}\n{log}", text(&output.stderr));
            std::thread::sleep(Duration::from_millis(25));
        }
    }

    /// Waits until the host's node has logged a line with `text`, and returns the line.
    pub fn logs(&self, text: &str) -> String {
        let since = Instant::now();
        loop {
            let log = fs::read_to_string(self.path().join("log")).expect("a log");
            if let Some(line) = log.lines().find(|line| line.contains(text)) {
                return line.to_owned();
            }
            assert!(since.elapsed() < TIMEOUT, "no {text:?} in the log:\n{log}");
            std::thread::sleep(Duration::from_millis(25));
        }
    }

    /// All files of the host, with their content.
    pub fn contents(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let (mut files, mut folders) = (Vec::new(), vec![self.path().join("host")]);
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).expect("readable").map(|entry| entry.expect("readable").path())
            {
                let bytes = if entry.is_dir() { Vec::new() } else { fs::read(&entry).expect("readable") };
                if entry.is_dir() {
                    folders.push(entry.clone());
                }
                files.push((entry, bytes));
            }
        }
        files.sort();
        files
    }

    /// Replaces parts of `text` that differ between runs.
    pub fn steady(&self, text: &str) -> String {
        text.replace(&self.port.to_string(), "PORT")
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.kill();
    }
}
