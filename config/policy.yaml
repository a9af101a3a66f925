# An example of the cluster's policy. docs/policy.md explains every key.
#
# To use: p2pctl policy check config/policy.yaml
#         p2pctl policy apply config/policy.yaml

mode: enforce    # audit logs and counts what would be denied, and allows it for callers with credentials

# Without `default`, a service that no rule matches is open to admins, coordinators and access tokens.
# Workers and workloads need a rule.

workloads:
  orders: {nodes: ["web-*"], user: orders}

access:
  - methods: ["shop.Stock/*"]
    allow: ["workload:orders", admin]

# Each service that a rule or a listener names needs an entry here.
providers:
  - {services: ["shop.*"], nodes: ["shop-*"]}

routes:
  - methods: ["shop.Stock/*"]
    split: [{labels: {release: blue}, weight: 95}, {labels: {release: green}, weight: 5}]

tests:
  - {from: "workload:orders", method: shop.Stock/Get, expect: allow}
  - {from: node, method: shop.Stock/Get, expect: deny}
  - {node: web-1, provides: shop.Stock, expect: deny}
