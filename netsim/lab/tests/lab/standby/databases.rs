//! Repeated failovers of real databases under load.

use super::Database;
use netsim_lab::bench::median_and_range;
use netsim_lab::standby::{Interruption, Pair, Program, delete_kept_copy};

/// Every second one follows a power cut.
const FAILOVERS: usize = 20;

#[test]
fn postgres_is_intact_after_twenty_failovers() {
    fail_over_repeatedly(Program::Postgres);
}

#[test]
fn mariadb_is_intact_after_twenty_failovers() {
    fail_over_repeatedly(Program::MariaDb);
}

#[test]
fn sqlite_is_intact_after_twenty_failovers() {
    fail_over_repeatedly(Program::Sqlite);
}

fn fail_over_repeatedly(program: Program) {
    let (db, _) = Database::with_standby(3, program, "auto");
    let mut unplanned = Vec::new();
    let mut planned = Vec::new();

    for _ in 0..FAILOVERS / 2 {
        unplanned.push(cut_power(&db));
        planned.push(fail_over(&db));
    }

    print_summary(&format!("{program:?}, power cuts"), &unplanned);
    print_summary(&format!("{program:?}, planned failovers"), &planned);
    db.tear_down();
}

/// Cuts the primary's power, and restores it after the failover.
fn cut_power(db: &Database) -> Interruption {
    let lab = &db.cluster.lab;
    let copied_row = db.client.history().sessions.last().unwrap().last().row;
    let Pair {
        primary, standby, ..
    } = db.wait_for_standby();

    lab.power_off(primary).unwrap();
    db.wait_for_commit_on(standby);
    db.print_last_failover("A power cut");
    db.check();

    // The reported lag is true: the standby had every row that was older.
    let history = db.client.history();
    assert!(history.sessions.last().unwrap().first().row > copied_row);

    lab.power_on(primary).unwrap();
    db.wait_for_condition(primary, "standby-copy-kept");
    db.expect(delete_kept_copy(lab, primary));
    db.cluster.wait_ready(standby, 3);
    db.cluster.wait_voters(standby, 3);
    history.last_failover().unwrap()
}

fn fail_over(db: &Database) -> Interruption {
    let pair = db.wait_for_standby();
    let lost_rows = db.client.history().lost_rows();

    db.cluster.run(1, "peer volume failover data");
    db.wait_for_commit_on(pair.standby);
    db.print_last_failover("A planned failover");
    db.check();

    let history = db.client.history();
    assert_eq!(history.lost_rows(), lost_rows);
    history.last_failover().unwrap()
}

fn print_summary(title: &str, failovers: &[Interruption]) {
    let column = |value: fn(&Interruption) -> f64, decimals| {
        median_and_range(failovers.iter().map(value), decimals)
    };

    println!(
        "{title}: {} lost rows, {} lost seconds, {} seconds of downtime",
        column(|failover| failover.lost_rows as f64, 0),
        column(|failover| failover.lost_time.as_secs_f64(), 1),
        column(|failover| failover.downtime.as_secs_f64(), 1),
    );
}
