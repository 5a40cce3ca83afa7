//! Joining a cluster, and changing a node's address.

use super::*;

#[test]
fn nodes_started_with_full_list_converge_in_two_seconds() {
    for count in [1, 2, 3, 10, 50, 100] {
        let mut sim = Sim::new(count, 7 + count as u64);
        let start = sim.now;
        assert!(sim.run_until(2 * SEC, Sim::all_alive), "{count} nodes");
        println!(
            "{count} nodes joined in {:?}, {} messages",
            sim.now.since(start),
            sim.packets
        );
    }
}

#[test]
fn joining_through_one_member_discovers_all_quickly() {
    let mut sim = Sim::joined(60, 3);
    let start = sim.now;
    sim.add(1);
    assert!(sim.run_until(3 * SEC, Sim::all_alive));
    println!("the 61st joined in {:?}", sim.now.since(start));
}

#[test]
fn new_address_reaches_all_members_with_or_without_outage() {
    for outage in [Duration::ZERO, 20 * SEC] {
        let mut sim = Sim::joined(5, 11);
        let new_addr = addr(99);
        sim.side[0] = 1;
        sim.run(outage);
        sim.side[0] = 0;
        sim.moved.insert(0, new_addr);
        sim.with_node(0, |membership, now| {
            // The second change is within the rate limit of rejoins.
            membership.rejoin(0, None);
            membership.set_address(new_addr, now);
        });
        let is_known = |sim: &Sim| {
            (1..5).all(|i| sim.nodes[i].membership.member(id(0)).unwrap().addr == new_addr)
        };
        assert!(
            sim.run_until(2 * SEC, |sim| is_known(sim) && sim.all_alive()),
            "after {outage:?}"
        );
        let before = down_reports(&sim);
        sim.run(20 * SEC);
        assert_eq!(down_reports(&sim), before);
    }
}
