# Test fixtures: the keys and tokens of clusters that no longer exist.
paths-ignore:
  - "node/tests/released/**"
  - "p2pctl/tests/released/**"
