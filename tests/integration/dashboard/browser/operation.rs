//! Tests of the states, links and actions that an operator needs after a deploy.

use super::{Browser, assert_accessible, dashboard_link};
use crate::support::cli::{CliCommand, CliHarness, PEER};
use std::net::SocketAddr;

const CREATE_IN_SHOP: &str = "service create --label com.docker.stack.namespace=shop --name";

async fn log_in(cli: &CliHarness) -> (Browser, SocketAddr) {
    let browser = Browser::start(1280, 1100).await;
    let (addr, token) = dashboard_link(&cli.demo, 0);
    browser.open(&format!("http://{addr}/#token={token}")).await;
    (browser, addr)
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_have_the_states_of_the_core_and_link_to_their_runs() {
    let cli = CliHarness::start(PEER, 1).await;
    cli.run(
        0,
        &format!("{CREATE_IN_SHOP} shop_migrate --restart-condition none demo/job:1"),
    )
    .await;

    let (browser, addr) = log_in(&cli).await;
    browser.open(&format!("http://{addr}/#/stack/shop")).await;
    browser
        .wait_for_text("main", r"shop\s+Running[^]*shop_migrate\s+Completed")
        .await;

    let job = "shop_report -d --mode replicated-job --restart-condition none \
               --label peer.schedule.timezone=Europe/Berlin --label";
    let mut create = cli.command(0, &format!("{CREATE_IN_SHOP} {job}"));
    create
        .args(["peer.schedule=30 3 1 1 *", "demo/greeter:bad"])
        .run()
        .await
        .expect_success();
    cli.run_failing(0, "service trigger shop_report").await;
    browser
        .wait_for_text("main", r"shop\s+Degraded[^]*shop_report\s+Failed")
        .await;
    assert_accessible(&browser, "stack-with-jobs").await;

    browser
        .click("[data-part=services] a[href$=shop_report]")
        .await;
    browser
        .wait_for_text("[data-part=about]", r"Next run\s.*03:30:00 Europe/Berlin")
        .await;
    browser.click("[data-part=runs] a").await;
    browser
        .wait_for_text("main", r"shop_report #1\s+failed[^]*this version is broken")
        .await;
    assert_accessible(&browser, "run").await;

    browser.click("[data-part=tasks] a").await;
    browser
        .wait_for_text("main", r"ID\s[^]*non-zero exit[^]*this version is broken")
        .await;
    assert_accessible(&browser, "task").await;
    assert_eq!(browser.console_errors(None).await, Vec::<String>::new());
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stack_has_usage_and_a_search_of_its_logs() {
    let cli = CliHarness::start(PEER, 2).await;
    let create = "shop_web --limit-memory 256M --constraint node.hostname==node2 demo/greeter:1";
    cli.run(0, &format!("{CREATE_IN_SHOP} {create}")).await;

    cli.run(
        0,
        &format!("{CREATE_IN_SHOP} shop_job --mode replicated-job demo/job:1"),
    )
    .await;

    let (browser, addr) = log_in(&cli).await;
    browser.open(&format!("http://{addr}/#/stack/shop")).await;
    browser
        .wait_for_text("[data-part=usage]", r"shop_web\s+1\s[^]*MiB of 256 MiB")
        .await;

    browser.click(".tabs a[href$=logs]").await;
    browser.wait_for_text(".toolbar", "Last 3 lines").await;
    browser.type_text(".toolbar input", "LISTENING").await;
    browser
        .wait_for_text(
            ".log",
            r"^\S+\sshop_web\.1\.\w+\sgreeter: listening \S+ \S+$",
        )
        .await;
    assert_accessible(&browser, "stack-logs").await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn service_is_restarted_and_keeps_its_last_update_after_a_scale() {
    let cli = CliHarness::start(PEER, 1).await;
    cli.run(
        0,
        "service create --name web --update-monitor 10ms demo/greeter:1",
    )
    .await;
    let running = "service ps -q -f desired-state=running web";
    let first_task = cli.run(0, running).await;

    let (browser, addr) = log_in(&cli).await;
    browser.open(&format!("http://{addr}/#/service/web")).await;
    let restart = "form[aria-label='Replace all tasks'] button:enabled";
    browser.wait_for_text(restart, "Restart").await;
    browser
        .wait_for_text(
            "form[aria-label='No earlier revision'] button:disabled",
            "Roll back",
        )
        .await;
    browser.answer_questions(true).await;
    browser.click(restart).await;
    browser
        .wait_for_text("[data-part=about]", r"Last update\s+Updated")
        .await;
    assert!(!cli.run(0, running).await.contains(&first_task));

    cli.run(0, "service scale web=2").await;
    browser
        .wait_for_text(
            "[data-part=actions]",
            r"Return to revision 2 \(greeter:1, 1 replica\)",
        )
        .await;
    browser.click(".tabs a[href$=rollout]").await;
    browser
        .wait_for_text("[data-part=update]", r"Updated\s+Revision 2")
        .await;

    // A pause is stated once, and its crash stays with the service.
    cli.run_failing(
        0,
        "service update --update-monitor 5s --image demo/greeter:bad web",
    )
    .await;
    browser.open(&format!("http://{addr}/#/")).await;
    browser
        .wait_for_text("[data-condition=rollout-paused]", "web")
        .await;
    let statements = "[...document.querySelectorAll('.banner, .card')]\
                      .filter((part) => /paused/i.test(part.innerText)).length";
    assert_eq!(browser.eval(&format!("return {statements}")).await, 1);
    assert_accessible(&browser, "paused-cluster").await;

    browser.click("[data-condition=rollout-paused] a").await;
    browser
        .wait_for_text("[data-part=crashes]", "non-zero exit")
        .await;
    browser.click("[data-part=crashes] summary").await;
    browser
        .wait_for_text("[data-part=crashes]", "this version is broken")
        .await;
    assert_accessible(&browser, "crashes").await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_first_names_what_stays() {
    let cli = CliHarness::start(PEER, 1).await;
    cli.run(
        0,
        "service create --name db --mount src=data,dst=/data demo/greeter:1",
    )
    .await;
    cli.run(0, "service create --name web demo/greeter:1").await;

    let (browser, addr) = log_in(&cli).await;
    browser.open(&format!("http://{addr}/#/node/node1")).await;
    let drain = "form[aria-label='Move all tasks to other nodes'] button:enabled";
    browser.wait_for_text(drain, "Drain").await;

    browser.answer_questions(false).await;
    browser.click(drain).await;
    let names_both = r"/db stays: its volume data/.test(question) && /web stays: /.test(question)";
    browser.wait_until("the question", names_both).await;
    assert!(!cli.run(0, "node ls").await.contains("Drain"));

    browser.answer_questions(true).await;
    browser.click(drain).await;
    browser
        .wait_for_text("#toast[data-tone=warn]", "db stays")
        .await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn canary_step_without_traffic_is_not_shown_as_passed() {
    let cli = CliHarness::start(PEER, 1).await;
    let port = crate::support::free_port();
    cli.run(
        0,
        &format!("service create --name web -p {port}:5000 demo/greeter:1"),
    )
    .await;
    cli.run(
        0,
        "service update -d --canary 20 --image demo/greeter:2 web",
    )
    .await;

    let (browser, addr) = log_in(&cli).await;
    browser
        .open(&format!("http://{addr}/#/service/web/rollout"))
        .await;
    browser
        .wait_for_text(".steps", r"20% of traffic\s+\d+ (min|s)|Awaiting")
        .await;
    cli.run(0, "service promote -d web").await;
    browser
        .wait_for_text(".steps", r"20% of traffic\s+Not analyzed")
        .await;
    cli.demo.shutdown().await;
}
