# Contexts of p2pctl; select one with `p2pctl context use NAME`. A change keeps no comments.
current: office
contexts:
- name: shop
  ca: /srv/c1/ca_cert.pem
  cert: /srv/c1/admin_cert.pem
  key: /srv/c1/admin_key.pem
- name: office
  ca: /srv/office/ca_cert.pem
  cert: /srv/office/admin_cert.pem
  key: /srv/office/admin_key.pem
- name: laptop
  endpoint: 127.0.0.1:8001
  other_endpoints:
  - 127.0.0.1:8002
  ca: /srv/c1/ca_cert.pem
  token: /srv/dana.token
