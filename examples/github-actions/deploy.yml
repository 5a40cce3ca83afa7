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
    steps:
      - uses: actions/checkout@v4

      - name: Install peer
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release download peer --pattern peer --dir "$RUNNER_TEMP"
          sudo install "$RUNNER_TEMP/peer" /usr/local/bin/peer

      - name: Deploy
        env:
          PEER_HOST: ${{ vars.PEER_HOST }}
          PEER_CREDENTIAL: ${{ secrets.PEER_CREDENTIAL }}
        run: peer deploy
