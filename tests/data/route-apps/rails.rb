# Usage: ruby rails.rb PORT RECORD
require "rails"
require "action_controller/railtie"
require "rack/handler/puma"

PORT, RECORD = ARGV

class App < Rails::Application
  config.root = File.dirname(RECORD)
  config.api_only = true
  config.eager_load = false
  config.hosts.clear
  config.logger = Logger.new(nil)
  config.secret_key_base = "test"
end

class PagesController < ActionController::API
  %w[export user invoice report admin].each do |name|
    define_method(name) do
      File.write(RECORD, "#{name} #{request.headers['x-call']}\n", mode: "a")
      render plain: name
    end
  end
end

App.initialize!
App.routes.draw do
  get "/users/export", to: "pages#export"
  get "/users/:id", to: "pages#user"
  get "/orders/:id/invoice", to: "pages#invoice"
  get "/report", to: "pages#report"
  get "/admin", to: "pages#admin"
  get "/admin/keys", to: "pages#admin"
end
Rack::Handler::Puma.run(Rails.application, Host: "127.0.0.1", Port: PORT, Silent: true)
