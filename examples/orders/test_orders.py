def test_an_order_is_charged_once(mesh):
    payments = mesh.service("payments", "python payments.py")
    shop = mesh.service("shop", "python shop.py", upstreams=[payments])
    mesh.allow(shop, payments)
    for run in mesh.explore(depth=2, faults="all"):
        with run:
            before = payments.get("/charges").json()
            status = shop.endpoint.request("POST", "/order").status
            charged = payments.get("/charges").json() - before
            assert status == 200 or run.faults
            assert charged in ([1] if status == 200 else [0, 1])
