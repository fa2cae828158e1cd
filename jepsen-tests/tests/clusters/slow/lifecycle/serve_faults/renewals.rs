//! Renewals under a faked clock: by a machine with the CA's key, by `borough cert renew`, and after expiry.

use borough_net::tls::Certificate;

use super::*;

const DAY_NS: u64 = 86_400 * 1_000_000_000;
const NAME: &str = "db.example.com";

/// The machines and commands of a site, with one clock.
struct Later {
    site: Site,
    clock: Shim,
}

impl Later {
    /// The machine `a`, which has the CA's key, and `others`. All have been stopped.
    async fn new(others: &[&str]) -> Result<Self> {
        let site = Site::new()?;
        let mut machines = vec![site.serve("a", &format!("--address @1 --port {PORT} --name {NAME}")).await?];
        let mut ids = vec![1];
        for (name, id) in others.iter().zip(2..) {
            site.invite(&format!("@{id} --name {NAME} --out ~/{id}")).await?;
            machines.push(site.serve(name, &format!("--join ~/{id}")).await?);
            ids.push(id);
        }
        site.settled("@1", &ids).await?;
        copy(&site.path("a/backup"), &site.path("worker"))?;
        until(LIMIT, "the first machine to have stored the others' certificates", || async {
            let stored = std::fs::read(site.path("a/node/certificates.bin"))?;
            for name in others {
                let wanted = certificate(&site, &format!("{name}/certs/node.crt"))?.der;
                ensure!(stored.windows(wanted.len()).any(|bytes| *bytes == *wanted));
            }
            Ok(())
        })
        .await?;
        machines.iter_mut().try_for_each(|machine| machine.kill())?;
        let clock = Shim::create(preload::library()?, &site.path("shim"), &site.path("none"), false)?;
        Ok(Self { site, clock })
    }

    async fn start_on_day(&self, day: u64, names: &[&str]) -> Result<Vec<Process>> {
        self.clock.set(Word::WallOffsetNs, day * DAY_NS)?;
        let mut machines = Vec::new();
        for name in names {
            let line = format!("serve --data-dir ~/{name} --existing --set admin-listen=127.0.0.1:0");
            machines.push(Process::start(
                name,
                &self.site.path(""),
                &self.site.args(&line),
                &self.clock.env(),
            )?);
        }
        for machine in &mut machines {
            machine.line("ready: ", LIMIT).await?;
        }
        Ok(machines)
    }

    async fn ok(&self, line: &str) -> Result<String> {
        let mut variables = self.clock.env();
        variables.push(("STATE_DIRECTORY".to_owned(), self.site.expand("~/state")));
        std::fs::create_dir_all(self.site.path("state"))?;
        let output = run(&self.site.args(line), &variables, b"", LIMIT).await?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Waits until `file` has a renewal of `old`.
    async fn renewed(&self, file: &str, old: &Certificate) -> Result<()> {
        until(LIMIT, file, || async {
            let new = certificate(&self.site, file)?;
            ensure!(new.extends(old) && new.not_before_ms == old.not_before_ms, "{new:?}");
            Ok(())
        })
        .await
    }
}

fn certificate(site: &Site, file: &str) -> Result<Certificate> {
    read_certificates(&site.path(file))?.into_iter().next().context("no certificate")
}

#[tokio::test]
async fn a_cluster_that_was_off_past_its_expiry_renews_itself_and_its_backup_job() -> Result<()> {
    let later = Later::new(&["b"]).await?;
    let files = ["a/certs/node.crt", "b/certs/node.crt", "a/certs/admin.crt", "a/backup/backup.crt"];
    let old = files.iter().map(|file| certificate(&later.site, file)).collect::<Result<Vec<_>>>()?;
    ensure!(old.iter().take(2).all(|machine| machine.names.iter().any(|name| name == NAME)));
    let _machines = later.start_on_day(400, &["a", "b"]).await?;
    for (file, old) in files.iter().zip(&old) {
        later.renewed(file, old).await?;
        until(LIMIT, "a quorum to renew for the full term", || async {
            ensure!(
                certificate(&later.site, file)?.not_after_ms > old.not_after_ms + 365 * 86_400_000,
                "{file}"
            );
            Ok(())
        })
        .await?;
    }
    later.ok("backup run --to ~/backups --cert-dir ~/worker --nodes @1:7070").await?;
    later.renewed("state/backup.crt", &certificate(&later.site, "worker/backup.crt")?).await
}

#[tokio::test]
async fn an_expired_admin_certificate_for_a_week_is_not_renewed() -> Result<()> {
    let site = Site::new()?;
    site.ok("cert ca --dir ~/laptop").await?;
    site.ok("cert admin --dir ~/laptop --days 7").await?;
    let clock = Shim::create(preload::library()?, &site.path("shim"), &site.path("none"), false)?;
    clock.set(Word::WallOffsetNs, 8 * DAY_NS)?;
    let later = Later { site, clock };
    let refused =
        later.ok("cert renew --cert-dir ~/laptop --node @1:7070").await.err().context("it was renewed")?;
    ensure!(refused.to_string().contains("cert admin --force"), "{refused}");
    Ok(())
}

#[tokio::test]
async fn a_new_key_keeps_the_names_and_is_refused_once_revoked() -> Result<()> {
    let site = Site::new()?;
    let _first = site.serve("a", &format!("--address @1 --port {PORT} --name {NAME}")).await?;
    let kept = site.invite("@1 --renew --out ~/renewal").await?;
    let issued = read_certificates(Path::new(&site.expand(&kept)))?;
    ensure!(issued.iter().all(|issued| issued.names.iter().any(|name| name == NAME)), "{issued:?}");
    site.invite("@5 --renew --out ~/moved").await?;
    site.fails("serve --data-dir ~/a --address @5 --install ~/moved", 78, &format!("`--name {NAME}`"))
        .await?;
    site.ok(&format!("cert revoke {kept} --node @1:7070")).await?;
    until(LIMIT, "the revocation to be stored", || async {
        let stored = std::fs::read(site.path("a/node/map.bin"))?;
        ensure!(issued.iter().all(|issued| stored.windows(32).any(|bytes| bytes == issued.key())));
        Ok(())
    })
    .await?;
    site.fails("serve --data-dir ~/a --install ~/renewal", 78, "this renewal was revoked").await
}

#[tokio::test]
async fn a_further_name_does_not_replace_the_certificate_of_another_issuer() -> Result<()> {
    let site = Site::new()?;
    site.first().await?.kill()?;
    let (path, other) =
        (site.path("a/certs/node.crt"), rcgen::generate_simple_self_signed([site.expand("@1")])?);
    std::fs::write(&path, other.cert.pem())?;
    site.fails(&format!("serve --data-dir ~/a --address @1 --name {NAME}"), 78, "is from another issuer")
        .await?;
    ensure!(std::fs::read_to_string(&path)? == other.cert.pem(), "it was replaced");
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "slow: the machines reload their certificates only every ten seconds"]
    async fn one_command_renews_a_cluster_whose_ca_is_elsewhere() -> Result<()> {
        let later = Later::new(&["b"]).await?;
        copy(&later.site.path("a/certs"), &later.site.path("laptop"))?;
        std::fs::remove_file(later.site.path("a/certs/ca.key"))?;
        let files = ["a/certs/node.crt", "b/certs/node.crt", "laptop/admin.crt", "a/backup/backup.crt"];
        let old = files.iter().map(|file| certificate(&later.site, file)).collect::<Result<Vec<_>>>()?;
        let ca_expiry = expiry(&later.site.path("b/certs/ca.crt"))?;
        let machines = later.start_on_day(330, &["a", "b"]).await?;
        until(LIMIT, "the warnings", || async {
            ensure!(machines.iter().all(|machine| machine.stderr().contains("borough cert renew")));
            Ok(())
        })
        .await?;
        later.ok("cert ca --renew --dir ~/laptop").await?;
        let printed = later.ok("cert renew --cert-dir ~/laptop").await?;
        ensure!(printed.matches("renewed node").count() == 2, "{printed}");
        for (file, old) in files.iter().zip(&old) {
            later.renewed(file, old).await?;
        }
        until(LIMIT, "the CA's renewal", || async {
            ensure!(expiry(&later.site.path("b/certs/ca.crt"))? > ca_expiry);
            Ok(())
        })
        .await
    }

    #[tokio::test]
    #[ignore = "slow: the machines reload their certificates only every ten seconds"]
    async fn the_keys_of_a_machine_that_starts_during_the_command_are_renewed() -> Result<()> {
        let later = Later::new(&["b", "c"]).await?;
        copy(&later.site.path("a/certs"), &later.site.path("laptop"))?;
        std::fs::remove_file(later.site.path("a/certs/ca.key"))?;
        let admin = certificate(&later.site, "laptop/admin.crt")?;
        let backup = certificate(&later.site, "a/backup/backup.crt")?;
        let _others = later.start_on_day(330, &["b", "c"]).await?;
        // Until then, the others take the backup key for abandoned.
        let start_first = async {
            later.renewed("laptop/admin.crt", &admin).await?;
            later.start_on_day(330, &["a"]).await
        };
        let (_printed, _first) = tokio::try_join!(later.ok("cert renew --cert-dir ~/laptop"), start_first)?;
        later.renewed("a/backup/backup.crt", &backup).await
    }

    #[tokio::test]
    #[ignore = "slow: the command waits 25 seconds for the machine that is off"]
    async fn the_command_fails_if_the_quorum_is_lost_meanwhile() -> Result<()> {
        let later = Later::new(&["b", "c"]).await?;
        copy(&later.site.path("a/certs"), &later.site.path("laptop"))?;
        let admin = certificate(&later.site, "laptop/admin.crt")?;
        let mut others = later.start_on_day(330, &["b", "c"]).await?;
        let stop_last = async {
            later.renewed("laptop/admin.crt", &admin).await?;
            others.last_mut().context("no machine")?.kill()
        };
        let (ended, stopped) =
            tokio::join!(later.ok("cert renew --cert-dir ~/laptop --node @2:7070"), stop_last);
        stopped?;
        let error = ended.err().context("it reported success")?;
        ensure!(error.to_string().contains("run this command again"), "{error}");
        Ok(())
    }

    #[tokio::test]
    #[ignore = "slow: the machines reload their certificates only every ten seconds"]
    async fn a_key_that_was_just_installed_is_renewed() -> Result<()> {
        let site = Site::new()?;
        let _first = site.first().await?;
        let old = certificate(&site, "a/certs/node.crt")?.der;
        until(LIMIT, "the cluster to know the old key", || async {
            let stored = std::fs::read(site.path("a/node/certificates.bin"))?;
            ensure!(stored.windows(old.len()).any(|bytes| *bytes == *old));
            Ok(())
        })
        .await?;
        site.invite("@1 --renew --out ~/renewal").await?;
        site.ok("serve --data-dir ~/a --install ~/renewal").await?;
        let installed = certificate(&site, "a/certs/node.crt")?;
        site.ok("cert renew").await?;
        ensure!(certificate(&site, "a/certs/node.crt")?.extends(&installed));
        Ok(())
    }
}
