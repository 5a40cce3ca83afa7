name: Deploy

on:
  push:
    branches: [main]

permissions:
  contents: read

# A newer push cancels this job, so that a slow build cannot deploy an older commit last. The cluster
# finishes a release that the job has already submitted.
concurrency:
  group: production
  cancel-in-progress: true

jobs:
  deploy:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    environment: production
    env:
      PEER_HOST: ssh://${{ vars.DEPLOY_TARGET }}
    steps:
      - uses: actions/checkout@v4

      - name: Set up SSH
        env:
          SSH_KEY: ${{ secrets.DEPLOY_SSH_KEY }}
          KNOWN_HOSTS: ${{ vars.DEPLOY_KNOWN_HOSTS }}
        run: |
          umask 077
          mkdir -p ~/.ssh
          printf '%s\n' "$SSH_KEY" > ~/.ssh/id_ed25519
          printf '%s\n' "$KNOWN_HOSTS" >> ~/.ssh/known_hosts

      # The node's own binary always has the cluster's version.
      - name: Install peer
        env:
          TARGET: ${{ vars.DEPLOY_TARGET }}
        run: |
          ssh "$TARGET" 'cat "$(command -v peer)"' > "$RUNNER_TEMP/peer"
          sudo install "$RUNNER_TEMP/peer" /usr/local/bin/peer

      - name: Deploy
        run: peer deploy
