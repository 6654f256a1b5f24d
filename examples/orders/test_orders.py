def test_an_order_is_charged_once(mesh):
    payments = mesh.service("payments", "python payments.py")
    shop = mesh.service("shop", "python shop.py", upstreams=[payments])
    mesh.allow(shop, payments)
    for run in mesh.explore(depth=2):
        with run:
            before = payments.get("/charges").json()
            if shop.endpoint.request("POST", "/order").status == 200:
                assert payments.get("/charges").json() == before + 1
