module stentor.example/follow

go 1.25
