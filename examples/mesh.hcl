Kind = "service-intentions"
Name = "echo-server"
Sources = [{ Name = "echo-client", Action = "allow" }]
