#!/usr/bin/env bash
# Times the daily commands on a stack of five services, multiplied by SIZE.
#
#   commands.sh peer|swarm SIZE
#
# It runs in an empty directory on a node. IMAGE has BusyBox, and ADDRESS is the node's. Each line
# of its output has a feature, an interface and milliseconds, separated by tabs.
set -euo pipefail
shopt -s inherit_errexit

readonly orchestrator=$1 size=$2
readonly services=$((5 * size))
readonly socket=${DOCKER_HOST#unix://}
readonly REPETITIONS=5

# Usage: milliseconds COMMAND...
milliseconds() {
    local started=${EPOCHREALTIME/./}
    if ! "$@" >output 2>&1; then
        echo "failed: $*" >&2
        tail output >&2
        return 1
    fi
    echo $(((${EPOCHREALTIME/./} - started + 500) / 1000))
}

# Usage: once FEATURE INTERFACE ARGUMENT...
once() {
    local time
    time=$(milliseconds "through_$2" "${@:3}")
    printf '%s\t%s\t%s\n' "$1" "$2" "$time"
}

# Usage: row FEATURE 'INTERFACE ARGUMENT...'... Repeats each call that this orchestrator supports.
row() {
    local call words
    for call in "${@:2}"; do
        read -ra words <<<"$call"
        [[ $orchestrator == peer || ${words[0]} == docker ]] || continue

        for _ in $(seq $REPETITIONS); do
            once "$1" "${words[@]}"
        done
    done
}

# Usage: peer_row FEATURE ARGUMENTS [CALL...]. Runs `peer` on the socket and with a credential.
peer_row() {
    row "$1" "socket $2" "credential $2" "${@:3}"
}

through_socket() { peer "$@"; }
through_credential() { PEER_HOST=tcp://$ADDRESS:2376 PEER_CREDENTIAL=$credential peer "$@"; }
through_docker() { docker "$@"; }
through_http() { curl -fsS --unix-socket "$socket" "http://localhost$1"; }
through_dashboard() { curl -fsS -H "Authorization: Bearer $token" "$dashboard$1"; }

# Each task prints 2,000 lines, of which one in a thousand is an error.
write_project() {
    local number
    cat <<END
x-service: &service
  image: $IMAGE
  entrypoint: [sh, -c]
  command:
    - >-
      trap exit TERM; seq 2000 |
      awk '{ print "GET /items/" \$\$1, (\$\$1 % 1000 ? 200 : 500), rand(), "Mozilla/5.0 (X11)" }';
      sleep 100000 & wait
version: "3.9"
services:
END
    for number in $(seq $services); do
        cat <<END
  app$number:
    <<: *service
    environment: {NUMBER: "$number"}
    secrets: [key$number]
    deploy:
      replicas: 2
      endpoint_mode: dnsrr
      update_config: {monitor: 100ms}
      labels: {peer.route.web: "host=app$number.shop.test,redirect=example.com,tls=off"}
END
    done

    echo secrets:
    for number in $(seq $services); do
        echo "secret $number" >"key$number"
        echo "  key$number: {file: key$number}"
    done
}

docker_until_running() {
    docker "$@" || return
    until [ "$(docker service ls --format '{{.Replicas}}' | grep -c '^2/2')" = $services ]; do
        sleep 0.2
    done
}

write_project >compose.yaml

if [ "$orchestrator" = peer ]; then
    peer cluster settings --api on >/dev/null
    credential=$(peer cert issue --client "size$size" --role deploy --stack shop \
        --route-host '*.shop.test' --out - 2>/dev/null)
    url=$(peer dashboard 2>/dev/null)
    dashboard=${url%%/#*}
    token=${url##*=}

    once 'Deploy a new stack' socket deploy shop
else
    time=$(milliseconds docker_until_running stack deploy -c compose.yaml shop)
    printf '%s\t%s\t%s\n' 'Deploy a new stack' docker "$time"
fi

until [ "$(docker service logs --tail 1 "shop_app$services" | grep -c items/2000)" = 2 ]; do
    sleep 1
done

service=$(docker service inspect --format '{{.ID}}' shop_app1)
node=$(docker node inspect --format '{{.ID}}' self)

peer_row 'Plan a deploy' 'deploy --dry-run shop'
peer_row 'Deploy without a change' 'deploy shop'
peer_row 'List stacks' 'stack ls' 'docker stack ls' 'http /peer/stacks' 'dashboard /stacks'
peer_row 'List releases' 'stack history shop' 'http /peer/stacks/shop/releases' \
    'dashboard /stacks/shop'
peer_row 'List services' 'service ls' 'docker service ls' 'http /services?status=true'
peer_row "List a stack's tasks" 'stack ps shop' 'docker stack ps shop' 'http /tasks'
peer_row 'Inspect a service' 'service inspect shop_app1' 'docker service inspect shop_app1' \
    'http /services/shop_app1'
peer_row 'List nodes' 'node ls' 'docker node ls' 'http /nodes'
peer_row 'List secrets' 'secret ls' 'docker secret ls' 'http /secrets'
peer_row 'List volumes' 'volume ls' 'http /peer/volumes'
peer_row 'Begin a maintenance' 'route maintenance on app1.shop.test'
peer_row 'List routes' 'route ls' 'http /peer/routes' 'dashboard /routes'
peer_row 'Logs of a service' 'service logs shop_app1' 'docker service logs shop_app1' \
    'http /services/shop_app1/logs?stdout=1'
peer_row 'Logs of the stack' 'stack logs shop' 'http /peer/stacks/shop/logs?stdout=1'
peer_row '- the last 10 lines of each task' 'stack logs --tail 10 shop' \
    'http /peer/stacks/shop/logs?stdout=1&tail=10'
peer_row '- a search' 'stack logs --grep \s500\s shop' \
    'http /peer/stacks/shop/logs?stdout=1&grep=%20500%20'
peer_row 'Crashes' 'service crashes shop_app1' 'http /peer/services/shop_app1/crashes' \
    "dashboard /crashes/$service"
peer_row 'Usage of the stack' 'stack stats shop' 'http /peer/stacks/shop/stats' \
    'dashboard /usage/stacks/shop'
peer_row 'Run a command in a task' 'service exec shop_app1 true'
peer_row 'Run a command in a new task' 'run --entrypoint echo shop_app1 hello'
peer_row 'Audit log' 'audit' 'http /peer/audit'
peer_row 'Status' 'status' 'http /peer/status'
row 'Doctor' 'socket doctor'
row 'Metrics' 'http /peer/metrics' 'dashboard /metrics'
row 'Plan a drain' "http /peer/nodes/$node/drain-plan" "dashboard /drain-plan/$node"
row 'Back up the cluster' 'socket cluster backup -o backup.age --passphrase-file key1'

if [ "$orchestrator" = peer ]; then
    sed -i 's/NUMBER: "1"/NUMBER: "one"/' compose.yaml
    once 'Deploy a change of one service' socket deploy shop
    once 'Roll it back' socket stack rollback shop
    once 'Deploy a change of one service' credential deploy shop
    once 'Roll it back' credential stack rollback shop
    once 'Set an unused variable' socket env set --force --stack shop LEVEL=info
    once 'Set an unused variable' credential env set --force --stack shop LEVEL=debug
    once 'Remove the stack' socket stack rm --volumes --yes shop
else
    docker stack rm shop >/dev/null
fi
